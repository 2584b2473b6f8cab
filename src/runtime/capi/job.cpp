// Implements include/tacit/job.h.
#include "capi/job.h"

#include <unistd.h>

#include <nlohmann/json.hpp>
#include <thread>

#include "backends/process_backend.h"
#include "backends/tcp/local_sockets.h"
#include "base/error.h"
#include "base/system.h"
#include "base/text.h"
#include "capi/bound_tensors.h"
#include "capi/callback_backend.h"
#include "capi/socket_network.h"
#include "capi/status.h"
#include "method/recipe.h"
#include "session/script_options.h"
#include "session/weight_copy.h"

namespace tacit {
namespace {

constexpr double outage_s = 120;  // that a job survives
constexpr double start_s = 3600;  // for all ranks to import their libraries

std::string launcher_variable(const std::string& name) {
  const auto value = process_environment()(name);
  if (!value)
    fail("{} is not set; start the script with `tacit launch`, or with torchrun -m tacit.run", name);
  return *value;
}

int launcher_number(const std::string& name, std::optional<int> fallback = {}) {
  if (fallback && process_environment()(name).value_or("").empty()) return *fallback;
  const auto number = parse_number<int>(launcher_variable(name));
  if (!number || *number < 0)
    fail("{} must be a non-negative integer, got '{}'", name, launcher_variable(name));
  return *number;
}

tcp::JobOptions parse_job_options(const char* text) {
  const auto json = nlohmann::json::parse(text != nullptr ? text : "{}");
  tcp::JobOptions options;
  options.machines = launcher_number("GROUP_WORLD_SIZE");
  options.ranks_per_site = json.value("ranks_per_site", options.ranks_per_site);
  options.mbit = json.value("mbit", options.mbit);
  options.method = without_recipe_file(json.value("method", options.method));
  options.steps = json.value("steps", options.steps);
  options.steps_per_epoch = json.value("steps_per_epoch", options.steps_per_epoch);
  options.share = json.value("share", options.share);
  if (options.ranks_per_site < 0) fail("--ranks-per-site must be positive, got {}", options.ranks_per_site);
  check_script_options(options);
  return options;
}

// Throws Error if an option contradicts the first machine's.
void check_agreement(const char* text, const tcp::JobOptions& first) {
  const nlohmann::json expected = {{"method", first.method}, {"ranks_per_site", first.ranks_per_site},
                                   {"steps", first.steps},   {"steps_per_epoch", first.steps_per_epoch},
                                   {"share", first.share},   {"mbit", first.mbit}};
  auto given = nlohmann::json::parse(text != nullptr ? text : "{}");
  if (given.contains("method")) given["method"] = without_recipe_file(given["method"]);
  for (const auto& [name, value] : expected.items()) {
    if (given.contains(name) && given[name] != value)
      fail("the first machine sets the option {} for the whole job, and has {}", name, value.dump());
  }
}

// Describes the gateway from torchrun's variables, and not through its store, which is not encrypted.
tcp::GatewaySettings gateway_under_torchrun(const tcp::JobOptions& options) {
  tcp::GatewaySettings settings;
  settings.invitation = {launcher_variable("MASTER_ADDR"),
                         launcher_number("TACIT_PORT", tcp::default_gateway_port)};
  settings.position = launcher_number("GROUP_RANK");
  if (settings.position == 0) settings.options = options;
  if (options.machines == 1) settings.invitation.secret = random_hex(32);
  // The ranks of one machine must derive the same name, and those of another job or emulated machine not.
  const std::string job = fmt::format("{} {} {} {}", geteuid(), settings.invitation.address(),
                                      settings.position, process_environment()("MASTER_PORT").value_or(""));
  settings.name = fmt::format("tacit-{:016x}", fnv1a(job));
  return settings;
}

// Returns the name of this machine's gateway, which may have yet to start.
std::string find_gateway(tacit_job& job, const char* options) {
  if (const auto name = process_environment()("TACIT_GATEWAY")) return *name;
  const tcp::GatewaySettings settings = gateway_under_torchrun(parse_job_options(options));
  if (launcher_number("LOCAL_RANK") > 0) return settings.name;
  job.gateway = tcp::make_gateway(settings);
  job.gateway->apply(launcher_number("LOCAL_WORLD_SIZE"), launcher_number("TORCHELASTIC_RESTART_COUNT", 0));
  job.gateway->await([](const tcp::Gateway::State& state) { return state.roster.has_value(); });
  return settings.name;
}

tcp::LocalNetwork await_network(const std::string& gateway, int rank) {
  const double until_s = monotonic_seconds() + start_s;
  for (;;) {
    if (const auto network = tcp::LocalNetwork::find(gateway, rank)) return *network;
    if (monotonic_seconds() > until_s)
      fail<ErrorKind::timeout>("not all machines have joined within an hour");
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
  }
}

std::string describe_job(const tcp::LocalNetwork& network) {
  const tcp::Roster& roster = network.roster;
  nlohmann::json ranks = nlohmann::json::array();
  for (int rank = 0; rank < roster.size(); ++rank) {
    const int machine = roster.machine_of(rank);
    ranks.push_back(
        {{"machine", machine}, {"host", roster.machine(machine).host}, {"site", roster.site_of(rank)}});
  }
  const tcp::JobOptions& options = roster.options;
  const nlohmann::json description = {
      {"rank", network.rank},     {"ranks", ranks},         {"restarts", roster.restarts()},
      {"method", options.method}, {"steps", options.steps}, {"steps_per_epoch", options.steps_per_epoch},
      {"share", options.share}};
  return description.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}

void open_job(tacit_job& job, const char* options) {
  job.rank = launcher_number("RANK");
  const tcp::LocalNetwork network = await_network(find_gateway(job, options), job.rank);
  if (job.rank != network.roster.first_rank(network.roster.own) + launcher_number("LOCAL_RANK"))
    fail("RANK={} does not follow from the order of the machines and LOCAL_RANK", job.rank);
  check_agreement(options, network.roster.options);
  tcp::JobSettings settings;
  settings.identity.rank = job.rank;
  settings.identity.size = network.roster.size();
  settings.timeout_s = start_s;
  settings.start_timeout_s = start_s;
  settings.heartbeat_timeout_s = outage_s;
  settings.describes_status = false;
  tcp::use_gateway(settings, network);
  job.member = tcp::join_job(settings);
  network.report_joined();
  job.description = describe_job(network);
}

void check_callback(const char* name, int result) {
  if (result != 0) fail<ErrorKind::callback>("tacit_weights.{} failed", name);
}

bool copy_weights(ProcessBackend& backend, const tacit_weights& weights) {
  std::size_t done = 0;
  std::size_t total = 0;
  const auto poll = [&] { check_callback("poll", weights.poll(weights.user, done, total)); };
  const auto read = [&](std::size_t piece, std::span<std::byte> to) {
    check_callback("read", weights.read(weights.user, piece, to.data()));
  };
  const auto write = [&](std::size_t piece, std::span<const std::byte> from) {
    check_callback("write", weights.write(weights.user, piece, from.data()));
  };
  const auto on_progress = [&](std::size_t new_done, std::size_t new_total) {
    done = new_done;
    total = new_total;
    poll();
  };
  backend.set_poll_callback(poll);
  backend.rendezvous({});
  try {
    long round = 0;
    const bool have_differed = WeightCopier(backend.open_engine(), round)
                                   .run({.pieces = {weights.pieces, weights.piece_count},
                                         .read = read,
                                         .write = write,
                                         .on_progress = on_progress});
    backend.close_engine();
    return have_differed;
  } catch (...) {
    backend.abandon_engine(nullptr);
  }
}

}  // namespace
}  // namespace tacit

int tacit_job_open(const char* options, tacit_job** job) {
  *job = nullptr;
  return tacit::guarded(TACIT_ERROR_INVALID_ARGUMENT, [&] {
    auto created = std::make_unique<tacit_job>();
    tacit::open_job(*created, options);
    *job = created.release();
  });
}

const char* tacit_job_describe(const tacit_job* job) {
  return job->description.c_str();
}

int tacit_job_connect(tacit_job* job, int peer, const char* name) {
  return tacit::guarded(TACIT_ERROR_INVALID_ARGUMENT, [&] { return job->member->open_channel(peer, name); });
}

int tacit_job_store(tacit_job* job, int* server_socket) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] {
    const auto [port, socket] = job->member->store();
    *server_socket = socket;
    return port;
  });
}

int tacit_job_copy(tacit_job* job, const int* ranks, size_t count, const tacit_weights* weights) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] {
    const tacit_weights own = tacit::copy_versioned(*weights);
    if (own.read == nullptr || own.write == nullptr || own.poll == nullptr)
      tacit::fail<tacit::ErrorKind::invalid_argument>("tacit_weights: the callbacks must not be null");
    tacit::SocketNetwork sockets(*job->member, job->rank, {ranks, count});
    const auto backend = tacit::make_callback_backend(sockets.callbacks(), own.timeout_s);
    return tacit::copy_weights(dynamic_cast<tacit::ProcessBackend&>(*backend), own) ? 1 : 0;
  });
}

int tacit_job_check(tacit_job* job, double timeout_s) {
  return tacit::guarded(TACIT_ERROR_PEER_LOST, [&] {
    for (const std::string& notice : job->gateway ? job->gateway->poll().notices : std::vector<std::string>())
      fmt::print(stderr, "tacit: {}\n", notice);
    job->member->check(timeout_s);
  });
}

int tacit_job_abort(tacit_job* job, const char* reason) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] { job->member->abort(reason); });
}

int tacit_job_end(tacit_job* job) {
  return tacit::guarded(TACIT_ERROR_PEER_LOST, [&] { job->member->end(); });
}

void tacit_job_close(tacit_job* job) {
  constexpr double drain_s = 3;  // for the last messages of the ranks that use this process's gateway
  if (job == nullptr) return;
  job->member = nullptr;
  if (job->gateway) job->gateway->drain(drain_s);
  delete job;
}
