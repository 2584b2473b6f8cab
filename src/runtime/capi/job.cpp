// Implements private_api/job.h.
#include "capi/job.h"

#include <fmt/ranges.h>
#include <unistd.h>

#include <nlohmann/json.hpp>
#include <thread>

#include "backends/process_backend.h"
#include "backends/tcp/network/local_sockets.h"
#include "base/error.h"
#include "base/progress_bar.h"
#include "base/system.h"
#include "base/text.h"
#include "capi/bound_tensors.h"
#include "capi/status.h"
#include "method/recipe.h"
#include "session/script_options.h"
#include "session/weight_copy.h"

namespace tacit {
namespace {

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
  options.ranks_per_site = json.value("ranks_per_site", options.ranks_per_site);
  options.mbit = json.value("mbit", options.mbit);
  options.rtt_ms = json.value("rtt_ms", options.rtt_ms);
  options.method = without_recipe_file(json.value("method", options.method));
  options.steps = json.value("steps", options.steps);
  options.steps_per_epoch = json.value("steps_per_epoch", options.steps_per_epoch);
  options.share = json.value("share", options.share);
  options.min_machines = json.value("min_nodes", options.min_machines);
  options.heartbeat_timeout_s = json.value("heartbeat_timeout", options.heartbeat_timeout_s);
  options.trusts_network = json.value("trusted_network", options.trusts_network);
  options.confines_batch_norm = json.value("site_batch_norm", options.confines_batch_norm);
  return options;
}

void check_agreement(const char* text, const tcp::JobOptions& first) {
  const auto given = nlohmann::json::parse(text != nullptr ? text : "{}");
  parse_job_options(text).check_agreement(first, [&](std::string flag) {
    std::ranges::replace(flag, '-', '_');
    return given.contains(flag.substr(2));
  });
}

// Describes the gateway from torchrun's variables, and not through its store, which is not encrypted.
tcp::GatewaySettings gateway_under_torchrun(tcp::JobOptions options) {
  options.machines = launcher_number("GROUP_WORLD_SIZE");
  if (options.ranks_per_site < 0) fail("--ranks-per-site must be positive, got {}", options.ranks_per_site);
  check_script_options(options);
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
  job.gateway->await([](const tcp::Gateway::LaunchState& state) { return state.roster.has_value(); });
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

std::string dump(const nlohmann::json& value) {
  return value.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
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
      {"rank", network.rank},          {"ranks", ranks},
      {"restarts", roster.restarts()}, {"method", options.method},
      {"steps", options.steps},        {"steps_per_epoch", options.steps_per_epoch},
      {"share", options.share},        {"min_nodes", options.min_machines},
      {"mbit", options.mbit},          {"trusted_network", options.trusts_network},
      {"rtt_ms", options.rtt_ms},      {"site_batch_norm", options.confines_batch_norm}};
  return dump(description);
}

void open_job(tacit_job& job, const char* options) {
  const int rank = launcher_number("RANK");
  job.network = await_network(find_gateway(job, options), rank);
  const tcp::LocalNetwork& network = job.network;
  if (rank != network.roster.first_rank(network.roster.own) + launcher_number("LOCAL_RANK"))
    fail("RANK={} does not follow from the order of the machines and LOCAL_RANK", rank);
  check_agreement(options, network.roster.options);
  tcp::JobSettings settings;
  settings.identity.rank = rank;
  settings.identity.size = network.roster.size();
  settings.timeout_s = start_s;
  settings.start_timeout_s = start_s;
  settings.heartbeat_timeout_s = network.roster.options.heartbeat_timeout_s;
  settings.describes_status = false;
  tcp::use_gateway(settings, network);
  job.member = tcp::join_job(settings);
  network.report_joined();
  job.description = describe_job(network);
}

void check_callback(const char* name, int result) {
  if (result != 0) fail<ErrorKind::callback>("tacit_weights.{} failed", name);
}

// Sets `have_differed` as soon as it knows, because a repetition may find nothing left to copy.
void copy_weights(ProcessBackend& backend, const tacit_weights& weights, bool shows_progress,
                  bool& have_differed) {
  constexpr std::size_t min_shown_bytes = 1 << 22;
  std::optional<ProgressBar> bar;
  const auto poll = [&] { check_callback("poll", weights.poll(weights.user)); };
  const auto read = [&](std::size_t piece, std::span<std::byte> to) {
    check_callback("read", weights.read(weights.user, piece, to.data()));
  };
  const auto write = [&](std::size_t piece, std::span<const std::byte> from) {
    check_callback("write", weights.write(weights.user, piece, from.data()));
  };
  const auto on_progress = [&](std::size_t done, std::size_t total) {
    have_differed = true;
    if (!bar && shows_progress && total > min_shown_bytes) bar.emplace("copying the weights", total);
    if (bar) bar->update(done);
    poll();
  };
  if (backend.members().front() != 0) fail<ErrorKind::peer_lost>("the source of the weights has been lost");
  backend.set_poll_callback(poll);
  backend.rendezvous({});
  try {
    long round = 0;
    WeightCopier(backend.open_engine(), round)
        .run({.pieces = {weights.pieces, weights.piece_count},
              .read = read,
              .write = write,
              .on_progress = on_progress});
    backend.close_engine();
  } catch (const RuntimeError&) {
    backend.abandon_engine(nullptr);
  }
}

}  // namespace
}  // namespace tacit

tacit::tcp::JobGroup tacit_job::make_group(const std::vector<int>& ranks) {
  return {member.get(), network.rank, ranks,
          fmt::format("group {} of {}", ++groups[ranks], fmt::join(ranks, ","))};
}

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
    const tacit::tcp::Roster& roster = job->network.roster;
    const bool is_first_of_machine = job->network.rank == roster.first_rank(roster.own);
    bool have_differed = false;
    tacit::tcp::with_survivors(
        job->make_group({ranks, ranks + count}), own.timeout_s,
        [&](const auto& backend) { tacit::copy_weights(*backend, own, is_first_of_machine, have_differed); });
    return have_differed ? 1 : 0;
  });
}

int tacit_job_check(tacit_job* job, double timeout_s) {
  return tacit::guarded(TACIT_ERROR_PEER_LOST, [&] {
    const auto gateway = job->gateway ? job->gateway->poll() : tacit::tcp::Gateway::LaunchState();
    for (const std::string& notice : gateway.notices) fmt::print(stderr, "tacit: {}\n", notice);
    if (gateway.has_conflict) tacit::fail<tacit::ErrorKind::peer_lost>("{}", gateway.stop.value_or(""));
    job->member->check(timeout_s);
    return static_cast<int>(job->member->latest_generation().number);
  });
}

int tacit_job_status(tacit_job* job, const char* summary, size_t min_save_bytes, const char** json) {
  thread_local std::string text;
  return tacit::guarded(TACIT_ERROR_OTHER, [&] {
    const tacit::tcp::Roster& roster = job->network.roster;
    std::optional<tacit::tcp::Progress> progress;
    if (summary != nullptr) {
      const int remaining = roster.count_machines(job->member->latest_generation().members);
      progress = {.min_save_bytes = min_save_bytes, .lost_machines = roster.options.machines - remaining};
      std::string_view(summary).copy(progress->summary.data(), progress->summary.size() - 1);
    }
    const tacit::tcp::MachineStatus status = job->network.status(progress);
    text = tacit::dump({{"sent_bytes", status.sent_bytes},
                        {"is_starting", status.is_starting},
                        {"error", status.error},
                        {"checkpoint", status.checkpoint},
                        {"is_sending", status.is_sending},
                        {"must_restart", status.must_restart}});
    *json = text.c_str();
  });
}

const char* tacit_job_members(const tacit_job* job) {
  thread_local std::string text;
  const tacit::tcp::Generation latest = job->member->latest_generation();
  text = tacit::dump({{"generation", latest.number}, {"ranks", latest.members}, {"reason", latest.reason}});
  return text.c_str();
}

// NOLINTNEXTLINE(readability-function-size): a C function has plain parameters
int tacit_job_vote(tacit_job* job, int generation, const char* operation, const int* voters, size_t count,
                   double timeout_s) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] {
    job->member->vote(tacit::tcp::make_vote(operation, static_cast<std::uint32_t>(generation),
                                            {voters, voters + count}, timeout_s));
  });
}

int tacit_job_outcome(tacit_job* job, int generation, const char* operation, double timeout_s) {
  return tacit::guarded(TACIT_ERROR_PEER_LOST, [&] {
    const tacit::tcp::Vote vote = tacit::tcp::make_vote(operation, static_cast<std::uint32_t>(generation));
    return static_cast<int>(job->member->await_outcome(vote, timeout_s));
  });
}

// NOLINTNEXTLINE(readability-function-size): a C function has plain parameters
int tacit_job_report(tacit_job* job, int generation, int peer, const char* reason, int is_late) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] {
    job->member->report(peer, static_cast<std::uint32_t>(generation), reason,
                        is_late != 0 ? tacit::ErrorKind::timeout : tacit::ErrorKind::peer_lost);
  });
}

int tacit_job_abort(tacit_job* job, const char* reason) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] { job->member->abort(reason); });
}

int tacit_job_restart(tacit_job* job) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] { job->member->restart(); });
}

int tacit_job_is_restarting(const tacit_job* job) {
  return job->member->is_restarting() ? 1 : 0;
}

int tacit_job_claim_report(tacit_job* job) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] { return job->network.claim_report() ? 1 : 0; });
}

int tacit_job_forbid_restart(tacit_job* job) {
  return tacit::guarded(TACIT_ERROR_OTHER, [&] { job->network.forbid_restart(); });
}

int tacit_job_end(tacit_job* job) {
  return tacit::guarded(TACIT_ERROR_PEER_LOST, [&] {
    job->member->end();
    if (job->network.rank == 0) job->network.report_finished();
  });
}

void tacit_job_close(tacit_job* job) {
  constexpr double drain_s = 3;  // for the last messages of the ranks that use this process's gateway
  if (job == nullptr) return;
  job->member = nullptr;
  if (job->gateway) job->gateway->drain(drain_s);
  delete job;
}
