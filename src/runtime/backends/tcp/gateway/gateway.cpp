#include "backends/tcp/gateway/gateway.h"

#include <unistd.h>

#include <filesystem>
#include <set>
#include <thread>

#include "backends/interface.h"
#include "backends/tcp/gateway/registrar.h"
#include "backends/tcp/gateway/router.h"
#include "backends/tcp/network/sockets.h"
#include "backends/tcp/network/traffic_meter.h"
#include "backends/tcp/share/share_client.h"
#include "backends/tcp/share/share_server.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

Secret secret_of(const Invitation& invitation) {
  const Secret secret = find_secret([&](const std::string& name) {
    const bool is_included = name == "TACIT_SECRET" && !invitation.secret.empty();
    return is_included ? std::optional(invitation.secret) : process_environment()(name);
  });
  if (!secret.provided)
    fail("the machines need a shared secret. Use the invitation that the first machine prints, or {}",
         secret_hint);
  return secret;
}

// Sleeps until `is_done` holds, for at most `seconds`.
void sleep_until(double seconds, const std::function<bool()>& is_done) {
  const double until_s = monotonic_seconds() + seconds;
  while (!is_done() && monotonic_seconds() < until_s)
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
}

class TlsGateway final : public Gateway, private AcceptPolicy, private Router::Network {
 public:
  explicit TlsGateway(GatewaySettings settings) : settings_(std::move(settings)) {
    try {
      loop_.run([this] { open(); });
    } catch (...) {
      loop_.stop();
      throw;
    }
  }
  ~TlsGateway() override { loop_.stop(); }

  LaunchState poll() override {
    LaunchState result;
    loop_.run([&] {
      result = state_;
      result.has_running_machines = registrar_ && registrar_->has_running_machines();
      result.is_invited = !registrar_ && is_connected();
      result.checkpoint = checkpoint();
      state_.notices.clear();
    });
    return result;
  }

  void apply(int ranks, int restarts) override {
    loop_.run([&] {
      if (share_client_) share_client_->end_start();
      self_.ranks = ranks;
      self_.restarts = restarts;
      is_applying_ = true;
      state_.roster.reset();
      state_.failure.clear();
      state_.summary.clear();
      state_.have_ranks_joined = false;
      state_.is_restart_planned = false;
      router_.set_roster(std::nullopt);
      is_connected() ? send({LauncherMessage::Kind::apply, pack(self_)}) : connect_to_registrar();
    });
  }

  void report_end(const std::string& failure) override {
    loop_.run([&] { send({LauncherMessage::Kind::end, failure}); });
  }

  // A machine disconnects when it learns of the stop.
  void stop(const std::string& reason) override {
    constexpr double delivery_s = 3;
    loop_.run([this] {
      if (share_client_) share_client_->end_start();
    });
    if (!settings_.options) return;
    loop_.run([&] { registrar_->stop(reason); });
    sleep_until(delivery_s, [this] {
      bool has_clients = false;
      loop_.run([&] { has_clients = registrar_->has_clients(); });
      return !has_clients;
    });
  }

  void drain(double seconds) override {
    loop_.run([this] {
      if (share_client_) share_client_->stop();
      share_server_.reset();
    });
    sleep_until(seconds, [this] { return router_.is_idle(); });
  }

 private:
  static constexpr double connect_s = 3, handshake_s = 20;

  void open() {
    const int socket = listen_locally(settings_.name);
    if (socket < 0)
      fail("cannot create the gateway's local socket: {}; is this job running already?",
           std::strerror(errno));
    ranks_.emplace(loop_, socket, [this](std::unique_ptr<Stream> stream) {
      if (is_own_peer(stream->socket())) router_.serve_rank(std::move(stream));
    });
    if (!settings_.options) return connect_to_registrar();
    if (settings_.options->machines > 1 && !listen(preferred_port())) {
      fail(
          "cannot listen on port {}; stop the process that uses it, or choose another with --master-port "
          "(with torchrun, TACIT_PORT)",
          preferred_port());
    }
    const auto [client, server] = make_socket_pair();
    registrar_.emplace(loop_, *settings_.options).accept(adopt_socket(loop_, server), "");
    on_registrar(adopt_socket(loop_, client));
  }

  [[nodiscard]] int preferred_port() const {
    return settings_.port > 0 ? settings_.port : settings_.invitation.port;
  }

  bool listen(int port) {
    const bool is_loopback = settings_.public_port == 0 && is_loopback_host(settings_.invitation.host);
    try {
      listener_.open(is_loopback ? resolve_host(settings_.invitation.host, "the invitation").front()
                                 : Listener::all_interfaces,
                     port);
    } catch (const RuntimeError&) {
      return false;
    }
    self_.port = settings_.public_port > 0 ? settings_.public_port : listener_.port();
    return true;
  }

  [[nodiscard]] bool is_connected() const { return channel_ && channel_->is_open(); }

  void send(const LauncherMessage& message) {
    if (is_connected()) channel_->send(MessageType::launcher, pack(message));
  }

  // Keeps trying, because the first machine may be starting or restarting.
  void connect_to_registrar() {
    if (state_.stop || std::exchange(is_dialing_, true)) return;
    if (attempts_++ == 0) dialing_since_s_ = loop_.now();
    try {
      const std::vector<std::string> addresses = resolve_host(settings_.invitation.host, "the first machine");
      first_address_ = addresses[attempts_ % addresses.size()];
    } catch (const RuntimeError& error) {  // its name may exist only while it runs
      return on_registrar_unreachable(error.what());
    }
    dial({first_address_, settings_.invitation.port, -1, connect_s, handshake_s}, ConnectionKind::launcher,
         [this](DialResult result) {
           if (result.permanent) {
             state_.stop = fmt::format(
                 "the job at {} has refused this machine. Use the invitation or secret that its first "
                 "machine has now, and the same version of tacit",
                 settings_.invitation.address());
           }
           if (!result.stream) return on_registrar_unreachable(result.error);
           is_dialing_ = false;
           attempts_ = 0;
           // Not earlier, or this machine might take the first one's port.
           if (self_.port == 0 && !listen(preferred_port())) listen(0);
           on_registrar(std::move(result.stream));
         });
  }

  void on_registrar_unreachable(const std::string& error) {
    constexpr double quiet_s = 10;
    const bool is_quiet = loop_.now() < dialing_since_s_ + quiet_s;
    if (!is_quiet)
      notify_once(fmt::format("waiting for the job at {}, whose port must be open ({})",
                              settings_.invitation.address(), error));
    retry_timer_ = loop_.after(is_quiet ? 0.1 : 1, [this] {
      is_dialing_ = false;
      connect_to_registrar();
    });
  }

  void on_registrar(std::unique_ptr<Stream> stream) {
    const auto receive = [this](MessageType, std::string_view text) {
      on_message(unpack<LauncherMessage>(text));
    };
    const auto disconnect = [this](const std::string&) {
      if (!state_.roster) return loop_.post([this] { connect_to_registrar(); });
      if (state_.failure.empty() && state_.roster->options.min_ranks == 0)
        state_.failure = "the first machine has exited, or has become unreachable";
    };
    registrar_socket_ = stream->socket();
    limit_retransmissions(registrar_socket_, max_outage_s());
    channel_.emplace(std::move(stream), ControlChannel::Callbacks{receive, disconnect});
    if (is_applying_) send({LauncherMessage::Kind::apply, pack(self_)});
  }

  void on_message(const LauncherMessage& message) {
    using Kind = LauncherMessage::Kind;
    switch (message.kind) {
      case Kind::options: return on_options(unpack<JobOptions>(message.text));
      case Kind::roster: return on_roster(unpack<Roster>(message.text));
      case Kind::call: return router_.on_call(message.from, message.ticket);
      case Kind::notice: return state_.notices.push_back(message.text);
      case Kind::failed:
        if (state_.roster) state_.failure = message.text;
        return;
      case Kind::restart: state_.is_restart_planned = true; return;
      case Kind::no_restart: state_.is_restart_forbidden = true; return;
      case Kind::conflict:
      case Kind::stop:
        state_.has_conflict = message.kind == Kind::conflict;
        state_.stop = message.text;
        if (!registrar_) loop_.post([this] { channel_.reset(); });
        return;
      case Kind::apply:
      case Kind::end: break;
    }
    fail("the first machine sent a message that is reserved for the others");
  }

  void on_options(const JobOptions& options) {
    const bool is_known = state_.options && state_.options->share == options.share;
    state_.options = options;
    limit_retransmissions(registrar_socket_, max_outage_s());
    if (is_known) return;
    share_client_.reset();
    if (options.share.empty() || options.machines == 1) return;
    ShareSettings share(options.share);
    if (settings_.launch_command) share.launch_command = settings_.launch_command(options);
    const ShareCallbacks callbacks{
        .notify = [this](const std::string& text) { loop_.post([this, text] { notify_once(text); }); },
        .on_conflict = [this](const std::string& text) { loop_.post([this, text] { on_conflict(text); }); }};
    if (registrar_) {
      share_server_.emplace(share, callbacks);
    } else {
      share_client_.emplace(
          share, [this] { return connect_to_share_server(); }, callbacks);
    }
  }

  // A machine that waits to replace a lost one stops alone.
  void on_conflict(const std::string& text) {
    if (state_.stop) return;  // all machines print the same choices
    const LauncherMessage message{LauncherMessage::Kind::conflict, text};
    state_.roster&& is_connected() ? send(message) : on_message(message);
  }

  [[nodiscard]] std::string checkpoint() const {
    if (share_client_) return share_client_->state().checkpoint;
    return share_server_ ? share_server_->checkpoint() : "";
  }

  // Thread-safe.
  int connect_to_share_server() {
    const auto [inner, outer] = make_socket_pair();
    loop_.post([this, socket = inner] {
      const Target first{first_address_, settings_.invitation.port, -1, handshake_s, handshake_s};
      dial(first, ConnectionKind::share, [this, socket](DialResult result) {
        result.stream ? router_.splice(std::move(result.stream), socket, 0) : void(close(socket));
      });
    });
    return outer;
  }

  void on_roster(const Roster& roster) {
    if (roster.own < 0 || roster.own >= std::ssize(roster.machines)) fail("the roster lacks this machine");
    is_applying_ = false;
    if (!state_.roster && share_client_) share_client_->begin_start();
    if (!state_.roster) state_.roster = roster;
    router_.set_roster(roster);
  }

  void notify_once(const std::string& text) {
    if (notified_.insert(text).second) state_.notices.push_back(text);
  }

  void dial(const Target& target, ConnectionKind purpose, std::function<void(DialResult)> done) {
    Hello local = hello();
    local.purpose = purpose;
    dialer_.dial(target, local, [this, done = std::move(done)](DialResult result) {
      if (result.stream) result.stream = adopt(std::move(result.stream));
      done(std::move(result));
    });
  }

  // Returns how long a silent connection to another gateway stays open. It outlasts the ranks' heartbeats.
  [[nodiscard]] double max_outage_s() const {
    constexpr double margin_s = 10;
    const double default_s = JobOptions().heartbeat_timeout_s;
    const std::optional<JobOptions>& options = registrar_ ? settings_.options : state_.options;
    return margin_s + (options ? std::max(options->heartbeat_timeout_s, default_s) : default_s);
  }

  // Prepares a connection to another gateway.
  std::unique_ptr<Stream> adopt(std::unique_ptr<Stream> stream) {
    configure_gateway_socket(stream->socket(), max_outage_s());
    return traffic_.watch(std::move(stream));
  }

  // Router::Network.

  void dial(const Machine& machine, StreamCallback done) override {
    // There is no other route to the first machine, so that attempt outlasts lost packets.
    const Target target =
        machine.position == 0
            ? Target{first_address_, settings_.invitation.port, -1, handshake_s, handshake_s}
            : Target{machine.address, machine.port, -1, connect_s, handshake_s};
    dial(target, ConnectionKind::forward, [id = machine.id, done = std::move(done)](DialResult result) {
      // A private address may lead to another machine of the job.
      done(result.hello.incarnation == id ? std::move(result.stream) : nullptr);
    });
  }

  void call(std::uint64_t machine, std::uint64_t ticket) override {
    send({.kind = LauncherMessage::Kind::call, .from = self_.id, .to = machine, .ticket = ticket});
  }

  void on_relay(const Machine& origin, const Machine& other) override {
    const auto [low, high] = std::minmax(origin.host, other.host);
    notify_once(fmt::format(
        "this machine forwards the traffic between {} and {}. To spare its link, open port {} on one of them",
        low, high, preferred_port()));
  }

  void on_joined() override {
    state_.have_ranks_joined = true;
    if (registrar_) registrar_->on_ranks_joined();
  }

  void on_finished() override {
    if (share_server_) share_server_->on_finished();
  }

  void forbid_restart() override { send({LauncherMessage::Kind::no_restart}); }

  MachineStatus status(const std::optional<Progress>& progress) override {
    MachineStatus status;
    status.sent_bytes = traffic_.sent_bytes();
    status.checkpoint = checkpoint();
    if (progress)
      state_.summary.assign(progress->summary.begin(), std::ranges::find(progress->summary, '\0'));
    if (share_client_) {
      const ShareClient::ClientStatus state = share_client_->state();
      status.is_starting = state.is_starting;
      status.error = state.error;
    }
    if (share_server_) {
      status.is_sending = share_server_->is_sending();
      if (progress && !state_.summary.empty() && share_server_->on_step(progress->min_save_bytes)) {
        status.must_restart = registrar_->can_replace(progress->lost_machines, [this](std::uint64_t machine) {
          return share_server_->is_prepared(machine);
        });
        if (status.must_restart) registrar_->announce_restart();
      }
    }
    return status;
  }

  // AcceptPolicy.

  Hello hello() const override {
    Hello local;
    local.job = sha256("gateway");
    local.incarnation = self_.id;
    return local;
  }

  bool accepts(const Hello& client) override {
    return client.purpose == ConnectionKind::forward ||
           (client.purpose == ConnectionKind::launcher && registrar_) ||
           (client.purpose == ConnectionKind::share && share_server_);
  }

  void on_connected(AuthenticatedPeer peer) override {
    peer.stream = adopt(std::move(peer.stream));
    if (peer.hello.purpose == ConnectionKind::forward) return router_.serve_machine(std::move(peer.stream));
    limit_retransmissions(peer.stream->socket(), max_outage_s());
    if (peer.hello.purpose == ConnectionKind::launcher)
      return registrar_->accept(std::move(peer.stream), peer.address);
    if (!share_server_) return;
    const auto [inner, outer] = make_socket_pair();
    router_.splice(std::move(peer.stream), inner, settings_.options->mbit);
    share_server_->serve(peer.hello.incarnation, outer);
  }

  const GatewaySettings settings_;
  const Secret secret_ = secret_of(settings_.invitation);
  const std::shared_ptr<Tls> tls_ = make_tls(secret_, /*always=*/true);
  EventLoop loop_{[](const std::string& message) { fmt::print(stderr, "tacit: gateway: {}\n", message); }};

  // Accessed on the event loop thread.
  Machine self_{.id = std::stoull(random_hex(sizeof Machine::id), nullptr, 16),
                .host = host_name(),
                .directory = std::filesystem::current_path(),
                .position = settings_.options ? 0 : settings_.position,
                .address = settings_.address};
  Listener listener_{
      loop_, {.secret = secret_, .tls = tls_.get(), .max_pending = 1024, .deadline_s = handshake_s}, *this};
  Dialer dialer_{loop_, secret_, tls_.get()};
  TrafficMeter traffic_;
  Router router_{loop_, *this};
  std::optional<Acceptor> ranks_;
  std::optional<Registrar> registrar_;     // on the first machine
  std::optional<ControlChannel> channel_;  // to the registrar
  int registrar_socket_ = -1;              // which `channel_` owns
  LaunchState state_;
  std::set<std::string> notified_;
  std::string first_address_;  // numeric
  bool is_applying_ = false, is_dialing_ = false;
  std::size_t attempts_ = 0;  // since the last connection to the registrar
  double dialing_since_s_ = 0;
  Timer retry_timer_;
  std::optional<ShareServer> share_server_;  // on the first machine
  std::optional<ShareClient> share_client_;  // on the others
};

}  // namespace

Gateway::LaunchState Gateway::await(const std::function<bool(const LaunchState&)>& is_ready) {
  constexpr double timeout_s = 3600;
  double until_s = monotonic_seconds() + timeout_s;
  for (;;) {
    LaunchState state = poll();
    if (state.is_invited) until_s = monotonic_seconds() + timeout_s;
    for (const std::string& notice : state.notices) fmt::print(stderr, "tacit: {}\n", notice);
    if (state.stop) fail<ErrorKind::peer_lost>("{}", state.stop->empty() ? "the job has ended" : *state.stop);
    if (is_ready(state)) return state;
    if (monotonic_seconds() > until_s)
      fail<ErrorKind::timeout>("not all machines have joined within an hour");
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
}

std::unique_ptr<Gateway> make_gateway(const GatewaySettings& settings) {
  return std::make_unique<TlsGateway>(settings);
}

}  // namespace tacit::tcp
