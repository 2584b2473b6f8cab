#include "backends/tcp/membership/rendezvous.h"

#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <future>
#include <set>
#include <thread>

#include "backends/interface.h"
#include "backends/tcp/membership/control_plane.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr int next_ports = 8;  // ports to try if a launcher occupies the first
constexpr std::size_t max_pending_limit = 4096;
constexpr double probe_timeout_s = 1, min_attempt_s = 0.2, advertise_interval_s = 1;

}  // namespace

double backoff_s(int attempts, int rank) {
  const double jitter = std::fmod(0.618 * (rank + 1), 1);
  return std::min(0.5, 0.02 * std::pow(1.5, attempts)) * (0.75 + 0.5 * jitter);
}

Rendezvous::Rendezvous(const Dependencies& context)
    : settings_(context.settings),
      secret_(context.secret),
      tls_(settings_.encryption == Encryption::never
               ? nullptr
               : make_tls(secret_, settings_.encryption == Encryption::always)),
      loop_(context.loop),
      members_(context.members),
      control_plane_(context.control_plane),
      policy_(context.policy),
      self_{host_name(), "", "", getpid(), std::stoull(random_hex(sizeof Member::incarnation), nullptr, 16)},
      dialer_(loop_, secret_, tls_.get(), settings_.local.get()) {}

Rendezvous::~Rendezvous() {
  file_thread_ = {};
  if (!uses_file() || endpoint_.port == 0) return;
  const auto published = read_rendezvous_file(settings_.rendezvous);  // a later job may have overwritten it
  if (published && *published == endpoint_) std::remove(settings_.rendezvous.c_str());
}

std::unique_ptr<Listener> Rendezvous::make_listener(const std::string& address, int first, int count) {
  ListenerOptions options{.secret = secret_, .tls = tls_.get(), .local = settings_.local.get()};
  if (settings_.local) options.deadline_s *= 4;  // a route may be long
  const std::size_t expected_connections =
      settings_.identity.size * static_cast<std::size_t>(settings_.streams);
  options.max_pending = std::clamp(2 * expected_connections, options.max_pending, max_pending_limit);
  auto listener = std::make_unique<Listener>(loop_, options, policy_);
  listener->open(address, first, count);
  return listener;
}

Interface Rendezvous::own_interface(const std::string& master) const {
  if (settings_.local) return {"gateway", machine_address(settings_.local->roster.own), true};
  // Without a master, the rendezvous file publishes the address. Accept other hosts only if a secret is set.
  return master.empty() && secret_.provided
             ? choose_external_interface(settings_.interface, settings_.environment)
             : choose_interface(settings_.interface, master, settings_.environment);
}

void Rendezvous::listen(const std::string& master, int first, int count) {
  const Interface interface = own_interface(master);
  if (!interface.loopback && !secret_.provided) {
    fail(
        "rank {} would listen on {} ({}), which other machines can reach, but no secret is set to "
        "authenticate peers; start with `tacit launch`, which generates one, or create one: {}. With "
        "torchrun, export that variable on every host before starting it",
        identity_.rank, interface.address, interface.name, secret_hint);
  }
  self_.address = interface.address;
  self_.interface = interface.name;
  loop_.run([&] {
    listener_ = make_listener(self_.address, first, count);
    endpoint_ = {self_.address, listener_->port()};
  });
  members_.set_member(identity_.rank, self_, endpoint_.port);
}

void Rendezvous::open() {
  const int first = settings_.any_port ? 0 : identity_.port + (identity_.port_taken ? 1 : 0);
  if (!listener_)
    listen(identity_.master, first, identity_.port_taken && !settings_.any_port ? next_ports : 1);
  if (uses_file()) write_rendezvous_file(settings_.rendezvous, endpoint_);
  master_ = endpoint_;
}

std::vector<Endpoint> Rendezvous::candidate_endpoints() const {
  if (settings_.local) return {{identity_.master, identity_.port}};
  std::vector<Endpoint> endpoints;
  if (uses_file()) {
    if (const auto endpoint = read_rendezvous_file(settings_.rendezvous)) endpoints.push_back(*endpoint);
    return endpoints;
  }
  for (const std::string& address : master_addresses(identity_.master, {self_.interface, self_.address})) {
    for (int k = 1; identity_.port_taken && k <= next_ports; ++k)
      endpoints.push_back({address, identity_.port + k});
    if (!identity_.port_taken) endpoints.push_back({address, identity_.port});
  }
  return endpoints;
}

DialResult Rendezvous::dial_once(const Target& target, ConnectionKind purpose) {
  const auto promise = std::make_shared<std::promise<DialResult>>();
  loop_.run([&] {
    Hello local = policy_.hello();
    local.purpose = purpose;
    dialer_.dial(target, local, [promise](DialResult result) { promise->set_value(std::move(result)); });
  });
  return promise->get_future().get();
}

DialResult Rendezvous::connect_to_master() {
  if (!uses_file()) listen(identity_.master, 0, 1);
  // With a fixed address and port, the peer must be rank 0, so a rejection is final.
  const bool is_fixed = !uses_file() && !identity_.port_taken;
  const double until_s = monotonic_seconds() + settings_.start_timeout_s;
  std::string last_error = "no address was available";
  bool rejected = false;  // a rejection is more informative than a closed port
  for (int round = 0;; ++round) {
    for (const Endpoint& endpoint : candidate_endpoints()) {
      const double left_s = until_s - monotonic_seconds();
      if (left_s < min_attempt_s && round > 0) break;
      const Target target{endpoint.address, endpoint.port, 0, std::min(left_s, is_fixed ? 5.0 : 2.0)};
      DialResult result = dial_once(target, ConnectionKind::control);
      if (result.stream) {
        master_ = endpoint;
        if (!listener_) listen(result.address, 0, 1);
        return result;
      }
      if (result.permanent || !rejected) last_error = result.error;
      rejected = rejected || result.permanent;
      if (result.permanent && is_fixed)
        fail("rank {}: cannot connect to rank 0 at {}", identity_.rank, last_error);
    }
    const double pause = backoff_s(round, identity_.rank);
    if (until_s - monotonic_seconds() <= pause) break;
    check_not_running();
    std::this_thread::sleep_for(to_duration(pause));
  }
  const std::string where = uses_file() ? fmt::format("at the address in '{}'", settings_.rendezvous)
                            : identity_.port_taken
                                ? fmt::format("at {}, on any of the {} ports after {}", identity_.master,
                                              next_ports, identity_.port)
                                : fmt::format("at {}, port {}", identity_.master, identity_.port);
  fail<ErrorKind::timeout>(
      "rank {} (host {}) could not reach rank 0 within {:.3g} s {}; last attempt: {}. Check that rank 0 is "
      "running, that the address is correct, and that no firewall blocks this host",
      identity_.rank, self_.host, settings_.start_timeout_s, where, last_error);
}

// A killed predecessor may still be considered alive, so the probe is longer if the launcher reports a
// restart. If no job is found, all ranks start from scratch.
bool Rendezvous::find_running_job() {
  constexpr double probe_s = 2, restart_probe_s = 5;
  if (settings_.min_ranks == 0 || (!settings_.restarted && settings_.environment("TACIT_LAUNCH")))
    return false;
  coordinator_ = probe(settings_.restarted ? restart_probe_s : probe_s);
  return coordinator_.port > 0;
}

void Rendezvous::check_not_running() {
  if (settings_.min_ranks > 0 && probe(0).port > 0)
    throw LeftBehind(eviction_notice + ": the job was already running when it started");
}

// Returns the coordinator's address. The port is 0 if no job was found or the job is still starting.
Endpoint Rendezvous::probe(double seconds) {
  const double until_s = monotonic_seconds() + seconds;
  const bool listens_as_master = identity_.rank == 0 && !uses_file();
  if (listens_as_master && (listener_ || !identity_.port_taken)) {
    try {
      if (!listener_) listen(identity_.master, identity_.port, 1);
      return await_clients(seconds);
    } catch (const RuntimeError&) {  // the port is in use, so probe its owner
    }
  }
  try {
    if (!identity_.master.empty()) self_.address = own_interface(identity_.master).address;
  } catch (const RuntimeError&) {  // the rendezvous reports this error later
    return {};
  }
  for (int round = 0;; ++round) {
    std::vector<Endpoint> candidates = candidate_endpoints();
    for (int machine = 1; settings_.local && machine < settings_.local->roster.options.machines; ++machine)
      candidates.push_back({machine_address(machine), identity_.port});
    for (const Endpoint& endpoint : candidates) {
      const DialResult result =
          dial_once({endpoint.address, endpoint.port, -1, probe_timeout_s}, ConnectionKind::probe);
      if (!result.stream) continue;
      master_ = settings_.local ? candidates.front() : endpoint;
      if (result.hello.coordinator.port > 0 || result.hello.purpose == ConnectionKind::control)
        return result.hello.coordinator;
    }
    const double pause = backoff_s(round, identity_.rank);
    const bool is_late = monotonic_seconds() + pause > until_s;
    if (listens_as_master && identity_.port_taken && (is_late || identity_.local_size == 1)) {
      open();  // no other rank on this host listens at the master address
      return await_clients(2 * advertise_interval_s);
    }
    // The file may be missing briefly after a deposed coordinator has removed it.
    if ((candidates.empty() && !settings_.restarted) || is_late) return {};
    std::this_thread::sleep_for(to_duration(pause));
  }
}

// On rank 0, waits for connections from a running job or from the ranks that start with it.
Endpoint Rendezvous::await_clients(double seconds) {
  master_ = endpoint_;
  loop_.run([this] { probing_ = true; });
  members_.wait(
      [this] { return reported_coordinator_.port > 0 || std::ssize(clients_) == identity_.size - 1; },
      seconds);
  Endpoint found;
  members_.update([&] { found = std::exchange(reported_coordinator_, {}); });
  // Until this rank has joined a running job, clients must not assume that the job is starting.
  loop_.run([&] { probing_ = found.port > 0; });
  return found;
}

void Rendezvous::on_client(const Hello& client) {
  members_.update([&] {
    clients_.insert(client.rank);
    if (client.coordinator.port > 0) reported_coordinator_ = client.coordinator;
  });
}

// Retries the lookup, since the reported coordinator may be out of date.
DialResult Rendezvous::connect_to_coordinator() {
  const double timeout_s = std::min(5.0, settings_.start_timeout_s),
               until_s = monotonic_seconds() + timeout_s;
  std::string last_error = "no rank reported the coordinator's address";
  for (int round = 0; round == 0 || monotonic_seconds() < until_s; ++round) {
    if (coordinator_.port == 0) coordinator_ = probe(until_s - monotonic_seconds());
    if (coordinator_.port == 0) continue;
    DialResult result = dial_once({coordinator_.address, coordinator_.port, -1, 2}, ConnectionKind::join);
    if (result.stream) {
      if (!listener_) listen(result.address, 0, 1);
      return result;
    }
    last_error = result.error;
    coordinator_.port = 0;
    std::this_thread::sleep_for(to_duration(backoff_s(round, identity_.rank)));
  }
  fail<ErrorKind::timeout>(
      "rank {} (host {}) could not reach the running job within {:.3g} s; last attempt: {}", identity_.rank,
      self_.host, timeout_s, last_error);
}

// Restarted ranks probe the original address of rank 0, so a member on that host listens there, or the
// rendezvous file is kept current. If a restarted rank 0 listens there itself, the coordinator connects to
// it. Behind gateways, restarted ranks probe that port on all machines.
void Rendezvous::start_advertising() {
  const int coordinator = control_plane_.coordinator_rank();
  is_coordinator_ = coordinator == identity_.rank;
  if (uses_file() && !file_thread_.joinable())
    file_thread_ = std::jthread([this](const std::stop_token& stop) { maintain_file(stop); });
  // Rank 0 may have rejoined on another port.
  const bool coordinator_at_master = coordinator == 0 && members_.port(0) == master_.port;
  const bool master_vacant = !uses_file() && !coordinator_at_master && endpoint_ != master_;
  const bool is_master_host = endpoint_.address == master_.address;
  try {
    if (master_vacant && !master_listener_ && (is_master_host || settings_.local))
      master_listener_ = make_listener(endpoint_.address, master_.port, 1);
  } catch (const RuntimeError&) {  // the port is in use
  }
  if (master_vacant && !(master_listener_ && is_master_host) && is_coordinator_) {
    Hello local = policy_.hello();
    local.purpose = ConnectionKind::probe;
    dialer_.dial({master_.address, master_.port, -1, probe_timeout_s}, local, [](const DialResult&) {});
  }
  advertise_timer_ = loop_.after(advertise_interval_s, [this] { start_advertising(); });
}

// Rewrites the file if a partitioned rank has published itself as the coordinator.
void Rendezvous::maintain_file(const std::stop_token& stop) {
  for (double pause_s = 0; sleep_unless_stopped(pause_s, stop); pause_s = advertise_interval_s) {
    try {
      if (is_coordinator_ && read_rendezvous_file(settings_.rendezvous) != endpoint_)
        write_rendezvous_file(settings_.rendezvous, endpoint_);
    } catch (const RuntimeError&) {  // the disk may be temporarily full
    }
  }
}

}  // namespace tacit::tcp
