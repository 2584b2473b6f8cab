#include "backends/tcp/sites.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <future>
#include <limits>
#include <nlohmann/json.hpp>
#include <sstream>

#include "backends/interface.h"
#include "backends/tcp/control_plane.h"
#include "backends/tcp/forwarder.h"
#include "backends/tcp/job_name.h"
#include "backends/tcp/traffic.h"
#include "base/system.h"
#include "base/text.h"

namespace tacit::tcp {
namespace {

using nlohmann::ordered_json;

constexpr const char* public_job_name = "sites";  // the real one is sent after authentication
constexpr std::size_t max_name_size = 47;
constexpr double dial_s = 3;  // for a TCP connection; the handshake takes several more round trips
// A first site that may have belonged to a running job waits this long for its callbacks.
constexpr double discovery_s = 3;

// Returns all numeric addresses of a comma-separated list of HOST[:PORT]. A host's name may exist only while
// it runs, so names that do not resolve are skipped. Throws Error of kind `timeout` if that leaves none.
std::vector<Endpoint> resolve_endpoints(const std::string& list, const std::string& label, int default_port) {
  std::vector<Endpoint> endpoints;
  std::string last_error;
  std::istringstream items(list);
  for (std::string item; std::getline(items >> std::ws, item, ',');) {
    const auto [host, port] = parse_host_port(label, item);
    try {
      for (const std::string& address : resolve_host(host, "the address in `" + label + "`"))
        endpoints.push_back({address, port.value_or(default_port)});
    } catch (const Error& error) {
      last_error = error.what();
    }
  }
  if (endpoints.empty() && !last_error.empty()) fail<ErrorKind::timeout>("{}", last_error);
  return endpoints;
}

std::string format_endpoint(const std::string& address, int port) {
  if (address.empty()) return "";
  return address.find(':') == std::string::npos ? fmt::format("{}:{}", address, port)
                                                : fmt::format("[{}]:{}", address, port);
}

void require_secret_if_remote(const Secret& secret, const std::vector<Endpoint>& endpoints, bool advertises) {
  const auto is_local = [](const Endpoint& endpoint) { return is_loopback_host(endpoint.address); };
  if (!secret.provided && (advertises || !std::ranges::all_of(endpoints, is_local)))
    fail("connecting to a site on another host requires the job's secret: {}", secret_hint);
}

// Returns the address on which a site listens. Without a secret, it must not accept other hosts.
std::string choose_listen_address(const JobSettings& settings, const Secret& secret) {
  std::string filter = settings.interface;
  if (filter.empty()) filter = settings.environment("TACIT_SITE_IFNAME").value_or("");
  if (filter.empty()) return secret.provided ? Listener::all_interfaces : "127.0.0.1";
  std::string address = choose_external_interface(filter).address;
  if (!secret.provided && !is_loopback_host(address))
    fail("listening on the interface {} requires the job's secret: {}", filter, secret_hint);
  return address;
}

void check_name(const char* label, const std::string& name) {
  const auto is_valid = [](unsigned char c) {
    return std::isalnum(c) != 0 ||
           std::string_view(".-_:").find(static_cast<char>(c)) != std::string_view::npos;
  };
  if (name.size() > max_name_size || !std::ranges::all_of(name, is_valid))
    fail("{} must consist of at most {} letters, digits and the characters .-_: but is '{}'", label,
         max_name_size, name);
}

std::optional<int> former_rank(const ordered_json& status, const std::string& name) {
  for (const ordered_json& site : status.at("sites")) {
    if (site.at("name") == name && site.at("rank") != 0) return site.at("rank").get<int>();
  }
  return std::nullopt;
}

// Returns the rank that a site of this name has had, or else an unused one, or else that of a former site.
// The search starts at a hash of the name, so that sites that join at the same time rarely choose the same.
int choose_rank(const ordered_json& status, const std::string& name) {
  if (const std::optional<int> rank = former_rank(status, name)) return *rank;
  std::array<int, max_sites> use{};  // 1: a former site, 2: a member
  for (const ordered_json& site : status.at("sites"))
    use.at(site.at("rank").get<std::size_t>()) = site.at("is_member").get<bool>() ? 2 : 1;
  std::size_t best = 0;
  for (std::size_t k = 0; k + 1 < use.size(); ++k) {
    const std::size_t rank = 1 + (fnv1a(name) / 2 + k) % (use.size() - 1);
    if (best == 0 || use[rank] < use[best]) best = rank;
  }
  if (use[best] == 2) fail("the job already has {} sites, which is the maximum", max_sites);
  if (use[best] == 1 && !status.at("has_quorum").get<bool>())  // that site may still have a vote
    fail<ErrorKind::timeout>("the job is waiting for a majority of its sites");
  return static_cast<int>(best);
}

// Returns the addresses of the members other than the one that has sent the status, each after a comma.
std::string other_addresses(const ordered_json& status) {
  std::string list;
  for (const ordered_json& site : status.at("sites")) {
    const auto address = site.at("address").get<std::string>();
    if (site.at("is_member").get<bool>() && site.at("rank") != status.at("rank") && !address.empty())
      list += "," + address;
  }
  return list;
}

// Returns whether one site's part of a job takes precedence over another's, if the job has been started
// twice or a restarted site has completed a second majority.
bool outranks(const Hello& one, const Hello& other) {
  if (one.started_ms == other.started_ms && !one.has_quorum) return false;  // their coordinators will merge
  return std::tuple(one.has_quorum, other.started_ms, one.epoch, other.coordinator_rank) >
         std::tuple(other.has_quorum, one.started_ms, other.epoch, one.coordinator_rank);
}

// A site keeps an idle connection, its callback, to every other site that it can reach. The other site uses
// it in place of dialing, so a connection works if either side can dial. Callbacks also go to former members,
// which is how a restarted site learns that its job is still running. If neither side can dial, a third site
// forwards.
class SiteRendezvous final : public Rendezvous {
 public:
  explicit SiteRendezvous(const Context& context);

  bool find_running_job() override;
  DialResult connect_to_coordinator() override;
  std::unique_ptr<PeerConnection> connect_to_source() override;
  std::vector<std::unique_ptr<PeerConnection>> accept_downloads() override;
  void open() override;
  DialResult connect_to_master() override { fail("a site can only start or join a job"); }
  [[nodiscard]] Target target(int rank, double deadline_s) const override;
  void complete(Hello& local) const override;
  [[nodiscard]] bool admits(const Hello& client) override;
  void on_client(AuthenticatedPeer& peer) override;
  std::vector<std::future<void>> announce_departure() override;
  [[nodiscard]] bool forwards_for_members() const override;
  void finish_forwarding() override;
  [[nodiscard]] std::string exchange_status(const std::string& report) override;

 private:
  struct Callback {
    bool is_dialing = false;
    double dialed_s = -settled_interval_s;
    long number = 0;         // of the newest one
    std::string error;       // of the last attempt
    bool uses_route = true;  // failed attempts alternate between `routes_` and the known address
    double contact_s = -std::numeric_limits<double>::infinity();  // the last one, in either direction
  };

  // The state whose changes a site reports at once. A new generation may have missed earlier reports.
  struct Connectivity {
    std::uint32_t generation = 0;
    bool has_quorum = true;
    std::map<std::string, std::string> dial_errors = {}, forwarders = {};  // by the other site's name

    bool operator==(const Connectivity&) const = default;
  };

  DialResult connect_to_job(const std::function<DialResult(const Hello& found)>& connect);
  void tick();
  void open_callback(int rank);
  void on_contact(const Hello& other, const Endpoint& dialed);
  [[nodiscard]] bool is_neighbor(int rank) const {
    return loop_.now() <
           callbacks_.at(static_cast<std::size_t>(rank)).contact_s + settled_interval_s + dial_s;
  }
  [[nodiscard]] bool are_separated(int one, int other) const;
  [[nodiscard]] Target direct_target(int rank, double deadline_s) const;
  [[nodiscard]] std::optional<Target> choose_forwarder(int rank) const;
  void forward(AuthenticatedPeer peer);
  [[nodiscard]] ordered_json byte_counts() const;
  [[nodiscard]] Connectivity connectivity() const;
  [[nodiscard]] bool is_report_due() const;
  void publish_report();
  void record_job_of(const Hello& other);
  [[nodiscard]] std::optional<std::string> mismatch_with(const Hello& other) const {
    return job_mismatch(policy_.hello(), other);
  }
  [[nodiscard]] bool is_member(int rank) const {
    return std::ranges::count(members_.generation().members, rank) > 0;
  }
  [[nodiscard]] double handshake_s() const { return std::max(dial_s, settings_.heartbeat_timeout_s); }
  [[nodiscard]] std::string describe_listener() const;
  [[nodiscard]] std::string job_status() const;

  const std::string listen_address_ = choose_listen_address(settings_, secret_);
  const std::vector<Endpoint> seeds_ = resolve_endpoints(settings_.site->join, "join", default_site_port);
  std::mutex downloads_mutex_;
  std::vector<std::unique_ptr<PeerConnection>> downloads_;  // that have not been accepted yet
  // Guarded by the Membership mutex.
  std::optional<Hello> found_;  // from a site of the running job
  // Accessed on the event loop thread.
  std::map<int, Endpoint> routes_;  // the seeds that have answered; they may differ from the known addresses
  std::array<Callback, max_sites> callbacks_;
  Forwarder forwarder_{loop_};
  mutable std::array<std::size_t, max_sites> forwarding_requests_{};  // by the rank of their destination
  std::list<ControlChannel> status_clients_;
  std::map<std::string, std::string> mismatches_;  // by the name of the other job's site
  Hello joined_;  // of the coordinator that this site has asked for admission
  std::uint64_t started_ms_ = 0;
  std::string script_report_ = "{}", report_revision_;
  Connectivity reported_;
  double reported_s_ = 0;
  Timer timer_;
};

SiteRendezvous::SiteRendezvous(const Context& context) : Rendezvous(context) {
  const SiteSettings& site = *settings_.site;
  require_secret_if_remote(secret_, seeds_, !site.advertise.empty());
  // Without an explicit port, further sites on one host take the following ones.
  const int ports = site.port == 0 && identity_.rank > 0 ? max_sites : 1;
  loop_.run([&] {
    listener_ = make_listener(listen_address_, site.port == 0 ? default_site_port : site.port, ports);
    endpoint_ = {"", listener_->port()};
  });
  if (!site.advertise.empty())
    endpoint_ = resolve_endpoints(site.advertise, "advertise", endpoint_.port).front();
  job_name_ =
      site.job_name.empty() ? generate_job_name(settings_.environment, site.experiment) : site.job_name;
  self_.host = site.name;
  self_.address = endpoint_.address;
  members_.set_member(identity_.rank, self_, endpoint_.port);
}

// Only the first site starts a job, and only if it has not belonged to one.
bool SiteRendezvous::find_running_job() {
  if (!seeds_.empty() || !settings_.site->may_start) return true;
  if (settings_.site->job_name.empty() && !is_restarted(settings_.environment)) return false;
  return members_.wait([this] { return found_.has_value(); }, discovery_s);
}

void SiteRendezvous::open() {
  loop_.run([this] {
    const auto now = std::chrono::system_clock::now().time_since_epoch();
    started_ms_ = static_cast<std::uint64_t>(now / std::chrono::milliseconds(1));
    tick();
  });
}

// Passes one site of the running job after another to `connect`, until that succeeds.
DialResult SiteRendezvous::connect_to_job(const std::function<DialResult(const Hello& found)>& connect) {
  const double until_s = monotonic_seconds() + settings_.start_timeout_s;
  std::string last_error = "no site has answered";
  for (int round = 0; round == 0 || monotonic_seconds() < until_s; ++round) {
    const auto has_found = [&] { return members_.wait([this] { return found_.has_value(); }, 0); };
    for (std::size_t k = 0; k < seeds_.size() && !has_found(); ++k) {
      const Endpoint& seed = seeds_[(k + static_cast<std::size_t>(round)) % seeds_.size()];
      DialResult probe =
          dial_once({seed.address, seed.port, -1, dial_s, false, handshake_s()}, ConnectionKind::probe);
      if (!probe.stream) loop_.run([&] { last_error = mismatch_with(probe.hello).value_or(probe.error); });
      if (probe.stream) loop_.run([&] { probe.stream = nullptr, on_contact(probe.hello, seed); });
    }
    if (!members_.wait([this] { return found_.has_value(); }, backoff_s(round, identity_.rank))) continue;
    Hello found;
    members_.update([&] { found = *std::exchange(found_, {}); });
    DialResult result = connect(found);
    if (result.stream) return result;
    last_error = result.error;
  }
  fail<ErrorKind::timeout>("{}", last_error);
}

DialResult SiteRendezvous::connect_to_coordinator() {
  return connect_to_job([this](const Hello& found) -> DialResult {
    if (found.coordinator_rank == identity_.rank)
      return {nullptr, {}, "", "the job still lists a previous process of this site"};
    Target coordinator;
    loop_.run([&] {
      coordinator = target(found.coordinator_rank, handshake_s());
      if (routes_.contains(coordinator.rank)) return;
      coordinator.address = found.coordinator.address;
      coordinator.port = found.coordinator.port;
    });
    DialResult result = dial_once(coordinator, ConnectionKind::join);
    if (result.stream && result.hello.started_ms == 0) {
      loop_.run([&] { result.stream = nullptr; });
      return {nullptr, {}, "", "the job's coordinator is starting or leaving"};
    }
    result.error = "cannot connect to the job's coordinator at " + result.error;
    if (result.stream) loop_.run([&] { joined_ = result.hello, started_ms_ = joined_.started_ms, tick(); });
    return result;
  });
}

std::unique_ptr<PeerConnection> SiteRendezvous::connect_to_source() {
  // The last contact may have been with a source that has failed since.
  if (!seeds_.empty()) members_.update([this] { found_.reset(); });
  DialResult result = connect_to_job([this](const Hello& found) {
    Target source;
    loop_.run([&] { source = direct_target(static_cast<int>(found.rank), dial_s); });
    return dial_once(source, ConnectionKind::download);
  });
  return make_site_connection(loop_, std::move(result.stream), handshake_s());
}

std::vector<std::unique_ptr<PeerConnection>> SiteRendezvous::accept_downloads() {
  const std::lock_guard lock(downloads_mutex_);
  return std::exchange(downloads_, {});
}

// A site that has just learned of this one gets time to open a callback.
Target SiteRendezvous::target(int rank, double deadline_s) const {
  Target result = direct_target(rank, deadline_s);
  if (is_neighbor(rank)) return result;
  result.forwarder = [this, rank] { return choose_forwarder(rank); };
  const bool is_known = dialer_.forwarders().contains(rank) || are_separated(identity_.rank, rank);
  result.forward_delay_s = is_known ? 0 : 1.5 * unsettled_interval_s;
  return result;
}

// Returns whether both sites report that they cannot dial the other.
bool SiteRendezvous::are_separated(int one, int other) const {
  const auto cannot_dial = [this](int from, int to) {
    const ordered_json report = ordered_json::parse(members_.site_report(from), nullptr, false);
    return report.contains("cannot_dial") && report["cannot_dial"].contains(members_.member(to).host);
  };
  return cannot_dial(one, other) && cannot_dial(other, one);
}

// Takes turns among the neighbors, since not all may reach the site. Those that report so are left out.
std::optional<Target> SiteRendezvous::choose_forwarder(int rank) const {
  std::vector<int> neighbors, connected;
  for (int other = 0; other < max_sites; ++other) {
    if (other == rank || other == identity_.rank || !is_neighbor(other)) continue;
    neighbors.push_back(other);
    if (is_member(other) && !are_separated(other, rank)) connected.push_back(other);
  }
  const std::vector<int>& candidates = connected.empty() ? neighbors : connected;
  if (candidates.empty()) return std::nullopt;
  const auto index = static_cast<std::size_t>(rank);
  return direct_target(candidates[(index + forwarding_requests_[index]++) % candidates.size()],
                       handshake_s());
}

// Passes a connection on to its destination, which serves it like a callback.
void SiteRendezvous::forward(AuthenticatedPeer peer) {
  const int rank = peer.hello.index;
  peer.address.clear();  // it may be that of the forwarding site
  if (rank == identity_.rank) return listener_->serve(std::move(peer), handshake_s(), [] {});
  if (rank >= max_sites) return;
  Hello local = policy_.hello();
  local.purpose = ConnectionKind::forward;
  local.index = peer.hello.index;
  const auto client = std::make_shared<AuthenticatedPeer>(std::move(peer));
  dialer_.dial(direct_target(rank, handshake_s()), local, [this, client](DialResult result) {
    if (result.stream) forwarder_.connect(std::move(client->stream), std::move(result.stream));
  });
}

void SiteRendezvous::finish_forwarding() {
  const double until_s = monotonic_seconds() + dial_s;
  while (!forwarder_.is_idle() && !members_.failure() && monotonic_seconds() < until_s)
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
}

Target SiteRendezvous::direct_target(int rank, double deadline_s) const {
  const auto route = routes_.find(rank);
  const bool uses_route = route != routes_.end() && callbacks_[static_cast<std::size_t>(rank)].uses_route;
  const Endpoint at =
      uses_route ? route->second : Endpoint{members_.member(rank).address, members_.port(rank)};
  return {at.address, at.port, rank, deadline_s, true, handshake_s()};
}

void SiteRendezvous::complete(Hello& local) const {
  local.job_name = job_name_;
  local.listener = endpoint_;
  // A site that awaits admission lets others join through it, since the job may need them for a majority.
  if (local.coordinator.port == 0 && !members_.has_quorum()) {
    local.coordinator = joined_.coordinator;
    local.coordinator_rank = joined_.coordinator_rank;
  }
  // A site that is leaving must not make the remaining ones give up their part of the job.
  local.started_ms = local.coordinator.port > 0 && !members_.failure() ? started_ms_ : 0;
  local.has_quorum = members_.has_quorum();
  // A joining site tells the first site under which address it has found it.
  if (const auto route = routes_.find(0); local.started_ms == 0 && route != routes_.end())
    local.coordinator.address = route->second.address;
}

bool SiteRendezvous::admits(const Hello& client) {
  record_job_of(client);
  return client.job_name.empty() ? client.purpose == ConnectionKind::status : !mismatch_with(client);
}

// Lists a site of another job in the status. A restarted site takes over its job's original name.
void SiteRendezvous::record_job_of(const Hello& other) {
  if (is_restart_of(job_name_, other.job_name)) job_name_ = other.job_name;
  if (const std::optional<std::string> mismatch = mismatch_with(other)) mismatches_[other.host] = *mismatch;
  if (other.job_name == job_name_) mismatches_.erase(other.host);
}

// Each member is dialed directly, because the coordinator may be leaving at the same time. A site that
// forwards keeps its vote, so that the others wait for its return instead of leaving some of them behind.
// It stops forwarding at once, or they could start a generation without it, in which it has no vote.
std::vector<std::future<void>> SiteRendezvous::announce_departure() {
  std::vector<std::future<void>> deliveries;
  loop_.run([&] {
    if (forwards_for_members()) return forwarder_.close();
    const Generation generation = members_.generation();
    Hello local = policy_.hello();
    local.purpose = ConnectionKind::departure;
    local.epoch = generation.number;
    for (const int rank : generation.members) {
      if (rank == identity_.rank) continue;
      const auto done = std::make_shared<std::promise<void>>();
      deliveries.push_back(done->get_future());
      dialer_.dial(target(rank, dial_s), local, [done](const DialResult&) { done->set_value(); });
    }
  });
  return deliveries;
}

bool SiteRendezvous::forwards_for_members() const {
  const std::vector<int> members = members_.generation().members;
  for (const int one : members) {
    ordered_json report = ordered_json::parse(members_.site_report(one), nullptr, false);
    const auto is_cut_off = [&](int other) {
      return are_separated(one, other) &&
             (!forwarder_.is_idle() || report["forwarders"][members_.member(other).host] == self_.host);
    };
    if (std::ranges::any_of(members, is_cut_off)) return true;
  }
  return false;
}

void SiteRendezvous::on_client(AuthenticatedPeer& peer) {
  const Hello& client = peer.hello;
  const auto rank = static_cast<int>(client.rank);
  if (client.purpose == ConnectionKind::status) {
    constexpr std::size_t max_clients = 16;
    if (status_clients_.size() == max_clients) status_clients_.pop_front();
    const ControlChannel::Callbacks ignore{[](MessageType, std::string_view) {}, [](const std::string&) {}};
    return status_clients_.emplace_back(std::move(peer.stream), ignore)
        .send(MessageType::result, job_status());
  }
  if (rank < 0 || rank >= max_sites) return;
  if (client.purpose == ConnectionKind::forward) return forward(std::move(peer));
  if (client.purpose == ConnectionKind::download) {
    const std::lock_guard lock(downloads_mutex_);
    return downloads_.push_back(make_site_connection(loop_, std::move(peer.stream), handshake_s()));
  }
  if (client.purpose == ConnectionKind::departure) {
    // The members of a generation that this site has missed could form a second quorum.
    const bool is_current = client.epoch <= members_.generation().number;
    if (is_current && members_.member(rank).incarnation == client.incarnation)
      members_.record_departure(rank);
    return;
  }
  const Member& own = members_.member(identity_.rank);
  const bool names_this_site =
      identity_.rank == 0 && client.started_ms == 0 && !client.coordinator.address.empty();
  if (names_this_site && endpoint_.address.empty() && (own.address.empty() || is_loopback_host(own.address)))
    members_.set_member(0, {own.host, client.coordinator.address, "", own.pid, own.incarnation},
                        endpoint_.port);
  if (client.purpose == ConnectionKind::probe && control_plane_.control() != nullptr) {
    // The coordinator may be unreachable, and must then open a callback to the new site.
    const std::string& address = client.listener.address.empty() ? peer.address : client.listener.address;
    const Member member{client.host, address, "", static_cast<long>(client.pid), client.incarnation};
    control_plane_.control()->introduce({member, static_cast<std::uint16_t>(client.listener.port), {}, rank});
  }
  if (client.purpose != ConnectionKind::callback) return;
  on_contact(client, {});
  dialer_.add_callback(std::move(peer));
}

// Records a running job for a site that is looking for one. A member that meets a job that outranks its own
// leaves, so that it can join the other.
void SiteRendezvous::on_contact(const Hello& other, const Endpoint& dialed) {
  const auto rank = static_cast<int>(other.rank);
  if (rank < 0 || rank >= max_sites) return;
  callbacks_[other.rank].contact_s = loop_.now();
  if (other.started_ms == 0 || other.coordinator_rank >= max_sites) return;
  if (dialed.port > 0) routes_[rank] = dialed;
  if (started_ms_ == 0) return members_.update([&] { found_ = other; });
  const Hello own = policy_.hello();
  if (is_member(rank) && members_.member(rank).incarnation == other.incarnation) return;
  const bool waits_in_vain =
      !own.has_quorum && other.has_quorum && other.coordinator_rank != own.coordinator_rank;
  if (own.started_ms > 0 && (own.epoch > 0 || waits_in_vain) && outranks(other, own))
    control_plane_.dissolve(
        fmt::format("{}: the job has split, so this part joins that of site {}, and only the more advanced "
                    "of their models is kept",
                    evicted_prefix, other.host));
}

void SiteRendezvous::tick() {
  constexpr double tick_s = 0.25, recent_s = 2.5;
  timer_ = loop_.after(tick_s, [this] { tick(); });
  status_clients_.remove_if([](const ControlChannel& client) { return !client.is_open(); });
  if (members_.failure()) return;
  const bool is_starting = members_.started_generation().number != members_.generation().number;
  for (int rank = 0; rank < max_sites; ++rank) {
    if (rank == identity_.rank || members_.port(rank) == 0) continue;
    const bool is_settled = !is_starting && is_member(rank) && members_.last_report(rank).age_s < recent_s;
    const Callback& callback = callbacks_[static_cast<std::size_t>(rank)];
    if (loop_.now() >= callback.dialed_s + (is_settled ? settled_interval_s : unsettled_interval_s))
      open_callback(rank);
  }
  if (is_report_due()) publish_report();
}

void SiteRendezvous::open_callback(int rank) {
  Callback& callback = callbacks_[static_cast<std::size_t>(rank)];
  Hello local = policy_.hello();
  const bool is_needed = local.started_ms > 0 || is_member(rank);  // a job reconnects while it is ending
  if (!is_needed || members_.failure() || std::exchange(callback.is_dialing, true)) return;
  callback.dialed_s = loop_.now();
  local.purpose = ConnectionKind::callback;
  Target direct = direct_target(rank, dial_s);
  direct.may_use_callback = false;
  dialer_.dial(direct, local, [this, rank, &callback](DialResult result) {
    callback.is_dialing = false;
    record_job_of(result.hello);
    callback.error = mismatch_with(result.hello) ? "" : result.error;
    if (!result.stream) return void(callback.uses_route = !callback.uses_route);
    on_contact(result.hello, {});
    // The other site closes a callback when it receives a newer one.
    const auto on_used = [this, rank, &callback, number = ++callback.number] {
      if (number == callback.number) open_callback(rank);
    };
    listener_->serve({std::move(result.stream), result.hello, result.address}, 3 * settled_interval_s,
                     on_used);
  });
}

ordered_json SiteRendezvous::byte_counts() const {
  const auto [sent, received] = members_.traffic();
  const SentBytes bytes = sent_bytes(*tls_);
  return {{"sent_bytes", sent},
          {"received_bytes", received},
          {"payload_bytes", bytes.payload},
          {"control_bytes", bytes.control},
          {"header_bytes", bytes.headers},
          {"forwarded_bytes", forwarder_.forwarded_bytes()}};
}

SiteRendezvous::Connectivity SiteRendezvous::connectivity() const {
  const Generation generation = members_.generation();
  Connectivity result{generation.number, members_.has_quorum()};
  for (const int rank : generation.members) {
    const std::string& name = members_.member(rank).host;
    const std::string& error = callbacks_[static_cast<std::size_t>(rank)].error;
    if (!error.empty()) result.dial_errors[name] = error;
    if (const auto via = dialer_.forwarders().find(rank); via != dialer_.forwarders().end())
      result.forwarders[name] = members_.member(via->second).host;
  }
  return result;
}

// Without a quorum, sites connect without a new generation, and learn from a report that they must wait.
bool SiteRendezvous::is_report_due() const {
  const double interval_s =
      members_.has_quorum() ? site_report_interval_s(settings_.heartbeat_timeout_s) : unsettled_interval_s;
  return loop_.now() >= reported_s_ + interval_s || connectivity() != reported_;
}

void SiteRendezvous::publish_report() {
  if (control_plane_.control() == nullptr) return;
  reported_s_ = loop_.now();
  reported_ = connectivity();
  ordered_json report = byte_counts();
  report["cannot_dial"] = reported_.dial_errors;
  if (!reported_.forwarders.empty()) report["forwarders"] = reported_.forwarders;
  report["report"] = ordered_json::parse(script_report_, nullptr, false);
  control_plane_.control()->publish({identity_.rank, members_.has_quorum(), report.dump()});
}

std::string SiteRendezvous::exchange_status(const std::string& report) {
  constexpr std::size_t max_report_bytes = 16 << 10;
  if (report.size() > max_report_bytes || !ordered_json::accept(report))
    fail<ErrorKind::invalid_argument>("a site's report must be JSON of at most {} bytes", max_report_bytes);
  const ordered_json fields = ordered_json::parse(report);
  const std::string revision = fields.contains("revision") ? fields["revision"].dump() : "";
  std::string status;
  loop_.run([&] {
    script_report_ = report;
    if (revision != report_revision_ && !members_.failure()) publish_report();
    report_revision_ = revision;
    status = job_status();
  });
  return status;
}

std::string SiteRendezvous::describe_listener() const {
  const int port = listener_->port();
  if (!secret_.provided) return fmt::format("port {} of this host only, because no secret is set", port);
  if (listen_address_ == Listener::all_interfaces) return fmt::format("port {}", port);
  return format_endpoint(listen_address_, port);
}

std::string SiteRendezvous::job_status() const {
  const Hello own = policy_.hello();
  ordered_json status = {{"job_name", job_name_},
                         {"rank", identity_.rank},
                         {"listener", describe_listener()},
                         {"is_running", own.started_ms > 0 && own.purpose == ConnectionKind::join},
                         {"generation", members_.generation().number},
                         {"coordinator", own.coordinator_rank},
                         {"has_quorum", own.has_quorum},
                         {"rejected", listener_->rejection_summary()},
                         {"other_jobs", mismatches_},
                         {"sites", ordered_json::array()}};
  for (int rank = 0; rank < max_sites; ++rank) {
    const Member& member = members_.member(rank);
    if (member.host.empty()) continue;
    const Target at = direct_target(rank, 0);
    const Status last = rank == identity_.rank ? members_.local_status() : members_.last_report(rank).status;
    ordered_json site = {{"rank", rank},
                         {"name", member.host},
                         {"address", format_endpoint(at.address, at.port)},
                         {"is_member", is_member(rank)},
                         {"has_left", members_.has_departed(rank)},
                         {"is_waiting", last.activity == ProcessActivity::waiting},
                         {"silent_s", rank == identity_.rank ? 0 : members_.last_report(rank).age_s}};
    const ordered_json report = ordered_json::parse(members_.site_report(rank), nullptr, false);
    if (report.is_object()) site.update(report);
    if (rank == identity_.rank) site.update(byte_counts());
    status["sites"].push_back(site);
  }
  return status.dump();
}

// Returns the text of the first message, or the error.
std::pair<std::optional<std::string>, DialResult> request_status(const Endpoint& endpoint,
                                                                 const Secret& secret, const Hello& local) {
  constexpr double handshake_s = 10, response_s = 2 * handshake_s;
  const std::shared_ptr<Tls> tls = make_tls(secret, true);
  EventLoop loop([](const std::string&) {});
  Dialer dialer(loop, secret, tls.get());
  std::optional<ControlChannel> channel;
  std::promise<void> done;
  std::pair<std::optional<std::string>, DialResult> result;
  bool is_done = false;
  const auto finish = [&] {
    if (!std::exchange(is_done, true)) done.set_value();
  };
  result.second.error = format_endpoint(endpoint.address, endpoint.port) + ": no response";
  loop.run([&] {
    dialer.dial(
        {endpoint.address, endpoint.port, -1, dial_s, false, handshake_s}, local, [&](DialResult dialed) {
          if (!dialed.stream) return result.second = std::move(dialed), finish();
          const auto on_message = [&](MessageType, std::string_view text) { result.first = text, finish(); };
          channel.emplace(std::move(dialed.stream),
                          ControlChannel::Callbacks{on_message, [&](const auto&) { finish(); }});
        });
  });
  done.get_future().wait_for(to_duration(response_s));
  loop.stop();
  return result;
}

// Asks the job for its name and its members, and chooses this site's rank.
void find_place_in_job(JobSettings& settings) {
  SiteSettings& site = *settings.site;
  const auto status = ordered_json::parse(request_job_status(site.join, settings.environment, site));
  if (!status.at("is_running").get<bool>() && status.at("has_quorum").get<bool>())
    fail<ErrorKind::timeout>("the site at {} is not part of a job yet", site.join);
  site.job_name = status.at("job_name").get<std::string>();
  for (const ordered_json& other : status.at("sites")) {
    if (other.at("name") == site.name && other.at("rank") == status.at("rank"))
      fail(
          "the site at {} is also named {}; give each site its own name, and the first site no address to "
          "join",
          site.join, site.name);
    if (other.at("name") != site.name || other.at("rank") != 0) continue;
    const bool is_member = other.at("is_member").get<bool>();
    const bool has_first_rank = is_member || !former_rank(status, site.name);
    if (has_first_rank && !status.at("has_quorum").get<bool>()) return;  // the job needs its vote
    if (!is_member) continue;
    // Not fatal, because the member may be this site's previous process, which will soon be dropped.
    fail<ErrorKind::timeout>("the job's first site is also named {}; give each site its own name", site.name);
  }
  settings.identity.rank = choose_rank(status, site.name);
  site.join += other_addresses(status);
}

}  // namespace

// A corrupted handshake can look like a different secret, so that is believed only if it repeats.
std::string request_job_status(const std::string& addresses, const Environment& environment,
                               const SiteSettings& client) {
  constexpr int confirmations = 3;
  const std::vector<Endpoint> endpoints = resolve_endpoints(addresses, "join", default_site_port);
  const Secret secret = secret_or_local(environment);
  require_secret_if_remote(secret, endpoints, false);
  Hello local;
  local.purpose = ConnectionKind::status;
  local.job = sha256(public_job_name);
  local.host = client.name;
  local.job_name = client.job_name;
  std::vector<std::string> errors;
  bool may_answer = false;
  for (const Endpoint& endpoint : endpoints) {
    for (int attempt = 1;; ++attempt) {
      const auto [status, failure] = request_status(endpoint, secret, local);
      if (status) return *status;
      if (failure.permanent && attempt < confirmations) continue;
      const std::optional<std::string> mismatch = job_mismatch(local, failure.hello);
      errors.push_back(mismatch.value_or("cannot connect to " + failure.error));
      may_answer = may_answer || !(failure.permanent || mismatch);
      break;
    }
  }
  errors.erase(std::unique(errors.begin(), errors.end()), errors.end());  // a host may have several addresses
  throw Error(fmt::to_string(fmt::join(errors, "; ")),
              may_answer ? ErrorKind::timeout : ErrorKind::invalid_argument);
}

JobSettings parse_site_settings(Args& args) {
  JobSettings settings;
  SiteSettings& site = settings.site.emplace();
  site.join =
      args.text("join", "", "Comma-separated HOST[:PORT] of sites of the job; empty on the first site");
  site.port = static_cast<int>(args.integer("port", 0, "Listening port; 0 means 29600", between(0, 65535)));
  site.advertise = args.text("advertise", "", "HOST[:PORT] at which other sites reach this one");
  site.name = args.text("name", "", "Unique name that is kept across restarts; empty uses the host name");
  site.job_name = args.text("job_name", "", "Name of the job; empty means the job at `join`, or a new one");
  site.experiment = args.text("experiment", "",
                              "Text that differs between the jobs of one launch, but not between restarts");
  site.may_start =
      args.flag("may_start", true, "Whether a site without `join` starts its job if that is not running");
  const auto rank =
      static_cast<int>(args.integer("rank", -1, "Rank that this site has had", between(-1, max_sites - 1)));
  settings.interface =
      args.text("interface", "", "Network interface to listen on; empty means TACIT_SITE_IFNAME, or all");
  settings.start_timeout_s =
      args.number("start_timeout_s", 10, "Seconds to look for the coordinator", greater_than(0));
  settings.timeout_s = args.number("timeout_s", 60, "Seconds for which this site may keep the others waiting",
                                   greater_than(0));
  settings.heartbeat_timeout_s =
      args.number("heartbeat_timeout_s", 10, "Seconds after which a silent site is dropped", greater_than(0));
  settings.streams =
      static_cast<int>(args.integer("streams", 1, "Number of connections to each site", between(1, 64)));
  site.decision_log =
      args.text("decision_log", "", "File for the decisions from which this session can be replayed");
  args.reject_unused();
  if (site.name.empty())
    site.name =
        host_name().substr(0, max_name_size - 6) + (site.port > 0 ? fmt::format(":{}", site.port) : "");
  check_name("name", site.name);
  check_name("job_name", site.job_name);
  if (rank >= 0 && site.job_name.empty()) fail("a site that has had a rank must also pass its job_name");
  settings.encryption = Encryption::always;
  settings.min_ranks = 1;
  settings.identity.job = public_job_name;
  settings.identity.size = max_sites;
  settings.identity.rank = std::max(rank, 0);
  if (rank < 0 && !site.join.empty()) find_place_in_job(settings);
  return settings;
}

std::unique_ptr<Rendezvous> make_site_rendezvous(const Rendezvous::Context& context) {
  return std::make_unique<SiteRendezvous>(context);
}

}  // namespace tacit::tcp
