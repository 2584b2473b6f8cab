#include "backends/tcp/connect.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <asio/ip/address.hpp>
#include <asio/ip/v6_only.hpp>
#include <utility>

#include "backends/tcp/eviction.h"
#include "backends/tcp/sockets.h"
#include "base/error.h"

namespace tacit::tcp {
namespace {

using asio::ip::tcp;

// The host and pid are known only for an authenticated peer.
std::string describe_client(const Hello& hello) {
  const std::string process =
      hello.host.empty() ? "" : fmt::format(", host {}, pid {}", hello.host, hello.pid);
  return fmt::format("claiming rank {}{}, ", hello.rank, process);
}

std::string describe_rejection(Rejection reason, const ClientHandshake& client) {
  switch (reason) {
    case Rejection::version:
      return fmt::format(
          "the peer uses protocol version {}, but this process uses version {}; run the same version of "
          "tacit on all hosts",
          client.version(), protocol_version);
    case Rejection::job: return "the peer belongs to a different job";
    case Rejection::secret:
      return "the peer has a different secret; TACIT_SECRET, or the contents of TACIT_SECRET_FILE, must be "
             "the same on all ranks";
    case Rejection::unexpected: return "the peer does not expect a connection from this process";
    case Rejection::garbage:
    case Rejection::none: break;
  }
  return "the peer is not a tacit process, or uses TLS; `tls` must be the same on all ranks";
}

}  // namespace

// Base class of a handshake in progress: a sequence of fixed-size messages with a deadline.
class HandshakeSession {
 public:
  virtual ~HandshakeSession() = default;

  // Once this is true, the owner destroys the object, but never from within one of its callbacks.
  [[nodiscard]] bool is_done() const { return is_done_; }

 protected:
  using Continuation = std::function<void()>;

  virtual void on_io_error(const std::error_code& error) = 0;

  // Reads bytes [first, last) of a message.
  void read(std::size_t first, std::size_t last, Continuation then) {
    read_all(*stream_, std::span(buffer_).subspan(first, last - first),
             [this, then = std::move(then)](const auto& error) { error ? on_io_error(error) : then(); });
  }
  void write(ByteSpan bytes, Continuation then) {
    write_all(*stream_, bytes,
              [this, then = std::move(then)](const auto& error) { error ? on_io_error(error) : then(); });
  }
  [[nodiscard]] ByteSpan received(std::size_t bytes) const { return ByteSpan(buffer_).first(bytes); }

  Timer deadline_;
  std::shared_ptr<void> opening_;
  std::unique_ptr<Stream> stream_;
  std::array<std::byte, std::max(response_bytes, verdict_bytes)> buffer_{};
  bool is_done_ = false;
};

// The server's side of a handshake, on an accepted connection or a callback.
class Listener::Pending final : public HandshakeSession {
 public:
  Pending(Listener& listener, std::string address)
      : listener_(listener), address_(std::move(address)), server_(listener.options_.secret) {}

  void start(tcp::socket socket) {
    deadline_ = listener_.loop_.after(listener_.options_.deadline_s,
                                      [this] { finish("timed out in the handshake"); });
    opening_ =
        open_stream(listener_.options_.tls, std::move(socket), true, [this](auto stream, const auto& error) {
          if (is_secret_mismatch(error)) return finish("had a different secret");
          if (error == std::errc::wrong_protocol_type) return finish("were not encrypted");
          if (error) return on_io_error(error);
          stream_ = std::move(stream);
          read(0, preamble_bytes, [this] { on_preamble(); });
        });
  }

  void serve(std::unique_ptr<Stream> callback, double idle_s, std::function<void()> on_used) {
    recorded_ = true;  // an unused callback is not a rejection
    deadline_ = listener_.loop_.after(idle_s, [this] { finish(); });
    stream_ = std::move(callback);
    read(0, preamble_bytes, [this, on_used = std::move(on_used)] {
      deadline_ = listener_.loop_.after(listener_.options_.deadline_s, [this] { finish(); });
      on_used();
      on_preamble();
    });
  }

  // Records at most one reason per connection.
  void record_rejection(const std::string& cause, const std::string& description = "") {
    if (std::exchange(recorded_, true)) return;
    RejectionStats& stats = listener_.rejections_[cause];
    ++stats.count;
    stats.last = description + "from " + address_;
  }

  asio::ip::address source;  // of an accepted connection; see select_for_eviction()

 private:
  void on_preamble() {
    const Rejection reason = server_.on_preamble(received(preamble_bytes));
    if (reason != Rejection::none) return reject(reason);
    read(preamble_bytes, hello_bytes, [this] { on_hello(); });
  }

  void on_hello() {
    const Rejection reason = server_.on_hello(received(hello_bytes), listener_.policy_.hello());
    if (reason != Rejection::none) return reject(reason);
    write(server_.response(), [this] { read(0, proof_bytes, [this] { on_proof(); }); });
  }

  void on_proof() {
    const Hello& client = server_.peer();
    if (server_.on_proof(received(proof_bytes)) != Rejection::none)
      return finish("had a different secret", describe_client(client));
    const bool expected = listener_.policy_.accepts(client);
    verdict_ = server_.verdict(expected ? Rejection::none : Rejection::unexpected);
    write(verdict_, [this, expected, &client] {
      expected ? hand_off() : finish("were unexpected", describe_client(client));
    });
  }

  // Any further bytes belong to the stream's new owner.
  void hand_off() {
    finish();
    listener_.policy_.on_connected({std::move(stream_), server_.peer(), address_});
  }

  // Sends the reason and waits until the client disconnects or the deadline passes.
  void reject(Rejection reason) {
    const ByteSpan response = server_.rejection(reason);
    if (response.empty()) return on_io_error({});
    if (reason == Rejection::version) {
      record_rejection("used a different protocol version", fmt::format("version {}, ", server_.version()));
    } else {
      record_rejection("belonged to a different job", describe_client(server_.peer()));
    }
    write(response, [this] { stream_->read_some(buffer_, [this](const auto&, std::size_t) { finish(); }); });
  }

  void on_io_error(const std::error_code& /*error*/) override { finish("sent no valid handshake"); }

  void finish(const std::string& cause, const std::string& description = "") {
    record_rejection(cause, description);
    finish();
  }

  void finish() {
    deadline_ = nullptr;
    is_done_ = true;
    const std::weak_ptr<const bool> alive = listener_.alive_;
    listener_.loop_.post([&listener = listener_, alive] {
      if (alive.expired()) return;
      listener.pending_.remove_if(std::mem_fn(&Pending::is_done));
      listener.callbacks_.remove_if(std::mem_fn(&Pending::is_done));
    });
  }

  Listener& listener_;
  const std::string address_;
  ServerHandshake server_;
  std::array<std::byte, verdict_bytes> verdict_{};
  bool recorded_ = false;
};

Listener::Listener(EventLoop& loop, const ListenerOptions& options, AcceptPolicy& policy)
    : loop_(loop), options_(options), policy_(policy), acceptor_(loop.context()) {}

Listener::~Listener() = default;

bool Listener::listen(const tcp::endpoint& at) {
  const bool is_wildcard = at.address().is_v6() && at.address().is_unspecified();
  std::error_code error;
  acceptor_.open(at.protocol(), error);
  if (error && is_wildcard) return listen({tcp::v4(), at.port()});  // the kernel has no IPv6
  if (error) fail("cannot create a socket for {}: {}", at.address().to_string(), error.message());
  close_in_children(acceptor_.native_handle());
  acceptor_.set_option(tcp::acceptor::reuse_address(true));
  if (is_wildcard) acceptor_.set_option(asio::ip::v6_only(false));
  acceptor_.bind(at, error);
  if (!error) acceptor_.listen(tcp::acceptor::max_listen_connections, error);
  if (!error) return true;
  acceptor_.close();
  if (error == asio::error::address_in_use) return false;
  fail("cannot listen on {}, port {}: {}", at.address().to_string(), at.port(), error.message());
}

void Listener::open(const std::string& address, int first, int count) {
  const auto where = asio::ip::make_address(address);
  for (int k = 0; k < count; ++k) {
    if (listen({where, static_cast<unsigned short>(first + k)})) return accept();
  }
  const std::string which = count == 1 ? fmt::format("port {} is", first)
                                       : fmt::format("ports {} to {} are", first, first + count - 1);
  fail(
      "cannot listen on {}: {} in use by another process (see `ss -ltnp`); stop that process, or choose "
      "another port with `port` or MASTER_PORT (for a site, TACIT_PORT)",
      address == all_interfaces ? "this host" : address, which);
}

void Listener::serve(AuthenticatedPeer callback, double idle_s, std::function<void()> on_used) {
  callbacks_.push_back(std::make_unique<Pending>(*this, callback.address));
  callbacks_.back()->serve(std::move(callback.stream), idle_s, std::move(on_used));
}

void Listener::accept() {
  const std::weak_ptr<const bool> alive = alive_;
  acceptor_.async_accept([this, alive](const std::error_code& error, tcp::socket socket) {
    if (alive.expired() || !acceptor_.is_open()) return;
    if (!error) {
      on_accept(std::move(socket));
      return accept();
    }
    // Out of file descriptors, or the client has already disconnected.
    if (!pending_.empty()) evict_pending();
    retry_timer_ = loop_.after(0.05, [this] { accept(); });
  });
}

void Listener::on_accept(tcp::socket socket) {
  close_in_children(socket.native_handle());
  std::error_code error;
  const asio::ip::address from = unmapped(socket.remote_endpoint(error).address());
  if (error) return;
  if (pending_.size() >= options_.max_pending) evict_pending();
  pending_.push_back(std::make_unique<Pending>(*this, from.to_string()));
  pending_.back()->source = source_of(from);
  pending_.back()->start(std::move(socket));
}

void Listener::evict_pending() {
  const auto evicted = select_for_eviction(pending_);
  (*evicted)->record_rejection("were evicted by newer connections");
  pending_.erase(evicted);
}

std::string Listener::rejection_summary() const {
  std::vector<std::string> causes;
  for (const auto& [cause, stats] : rejections_)
    causes.push_back(fmt::format("{} {} (most recent: {})", stats.count, cause, stats.last));
  return fmt::to_string(fmt::join(causes, "; "));
}

class Dialer::Attempt final : public HandshakeSession {
 public:
  Attempt(Dialer& dialer, const Target& target, const Hello& local, std::function<void(DialResult)> done)
      : dialer_(dialer),
        target_(target),
        local_(local),
        socket_(std::make_shared<tcp::socket>(dialer.loop_.context())),
        done_(std::move(done)) {}
  ~Attempt() override {
    std::error_code ignored;
    socket_->close(ignored);
  }

  void start() {
    set_deadline(target_.deadline_s);
    if (target_.forwarder)
      forward_timer_ = dialer_.loop_.after(target_.forward_delay_s, [this] { request_forwarding(); });
    try_next_route();
  }

  // Returns true if this attempt continues on the callback. One that has not answered yet may be dead.
  bool offer(AuthenticatedPeer& callback) {
    if (!target_.may_use_callback || is_committed() || static_cast<int>(callback.hello.rank) != target_.rank)
      return false;
    std::error_code ignored;
    socket_->close(ignored);
    opening_ = retry_timer_ = nullptr;
    is_on_callback_ = true;
    forwarder_ = -1;
    address_ = callback.address;
    send_hello(std::move(callback.stream));
    return true;
  }

 private:
  [[nodiscard]] bool is_committed() const {
    return is_done_ || client_->version() != 0 || (stream_ && !is_on_callback_);
  }

  // Asks one site after another. All routes stay open until one of them has reached the server.
  void request_forwarding() {
    constexpr double interval_s = 1;
    forward_timer_ = dialer_.loop_.after(interval_s, [this] { request_forwarding(); });
    const std::optional<Target> via = is_committed() || forwarder_ >= 0 ? std::nullopt : target_.forwarder();
    if (!via || !requests_->try_emplace(via->rank).second) return;
    Hello request = local_;
    request.purpose = ConnectionKind::forward;
    request.index = static_cast<std::uint16_t>(target_.rank);
    dialer_.dial(
        *via, request, [this, rank = via->rank, alive = std::weak_ptr(requests_)](DialResult result) {
          if (alive.expired()) return;
          if (!result.stream) return void(requests_->erase(rank));
          Stream& stream = *(requests_->at(rank) = std::move(result.stream));
          read_all(stream, confirmation_, [this, rank](const std::error_code& error) {
            AuthenticatedPeer peer{std::move(requests_->extract(rank).mapped()), {}, target_.address};
            peer.hello.rank = static_cast<std::uint32_t>(target_.rank);
            if (!error && forwarder_ < 0 && offer(peer)) forwarder_ = rank;
          });
        });
  }

  void set_deadline(double seconds) {
    deadline_ = dialer_.loop_.after(seconds, [this, seconds] {
      if (!is_on_callback_) dialer_.reachable_.erase(target_.rank);
      abort(!direct_error_.empty()
                ? direct_error_
                : fmt::format("no {} within {:.0f} s", stream_ ? "response" : "connection", seconds));
    });
  }

  void try_next_route() {
    constexpr double callback_wait_s = 2.5;  // sites renew a callback that may be needed every second
    constexpr double forwarding_s = 2;       // the delay and two more handshakes take longer than that
    const bool prefers_direct = !has_dialed_ && dialer_.reachable_.contains(target_.rank);
    const auto callback = dialer_.callbacks_.find(target_.rank);
    if (!prefers_direct && callback != dialer_.callbacks_.end() && offer(callback->second))
      return void(dialer_.callbacks_.erase(callback));
    if (!std::exchange(has_dialed_, true)) return connect();
    retry_timer_ = dialer_.loop_.after(callback_wait_s + (target_.forwarder ? forwarding_s : 0), [this] {
      abort(direct_error_.empty() ? "the peer closed the connection without responding" : direct_error_);
    });
  }

  // Handles a failure that precedes the peer's first response.
  void on_route_failed(const std::string& reason) {
    if (!std::exchange(is_on_callback_, false)) {
      dialer_.reachable_.erase(target_.rank);
      direct_error_ = reason;
    }
    if (!target_.may_use_callback) return abort(reason);
    forwarder_ = -1;
    client_.emplace(dialer_.secret_, local_);
    retry_timer_ = dialer_.loop_.after(0, [this] {
      stream_ = nullptr;
      try_next_route();
    });
  }

  void connect() {
    std::error_code ignored;  // async_connect() reports the error
    const tcp::endpoint endpoint(asio::ip::make_address(target_.address, ignored),
                                 static_cast<unsigned short>(target_.address.empty() ? 0 : target_.port));
    address_ = target_.address;
    socket_->open(endpoint.protocol(), ignored);
    close_in_children(socket_->native_handle());
    socket_->async_connect(endpoint, [this, socket = socket_](const std::error_code& error) {
      if (!socket->is_open()) return;
      const bool probes_known_port = local_.purpose == ConnectionKind::probe && target_.may_use_callback &&
                                     dialer_.reachable_.contains(target_.rank);
      if (error == asio::error::connection_refused && probes_known_port)
        return end({nullptr, {}, target_.address, error.message(), /*permanent=*/false, /*has_exited=*/true});
      error ? on_route_failed(error.message()) : connected();
    });
  }

  void connected() {
    if (target_.handshake_s > 0) set_deadline(target_.handshake_s);
    opening_ = open_stream(dialer_.tls_, std::move(*socket_), false, [this](auto stream, const auto& error) {
      if (is_secret_mismatch(error)) return reject(Rejection::secret);
      error ? on_io_error(error) : send_hello(std::move(stream));
    });
  }

  void send_hello(std::unique_ptr<Stream> stream) {
    stream_ = std::move(stream);
    write(client_->hello(), [this] { read(0, preamble_bytes, [this] { on_preamble(); }); });
  }

  void on_preamble() {
    const Rejection reason = client_->on_preamble(received(preamble_bytes));
    if (reason != Rejection::none) return reject(reason);
    read(preamble_bytes, response_bytes, [this] { on_response(); });
  }

  void on_response() {
    const Rejection reason = client_->on_response(received(response_bytes));
    // Behind a tunnel or NAT, the address from which a site has connected may lead to another one.
    const bool is_site = target_.may_use_callback || local_.purpose == ConnectionKind::callback;
    if (reason == Rejection::none && is_site && static_cast<int>(client_->peer().rank) != target_.rank)
      return on_route_failed("another site listens there");
    if (reason == Rejection::none) {
      return write(client_->proof(), [this] { read(0, verdict_bytes, [this] { on_verdict(); }); });
    }
    if (reason != Rejection::secret) return reject(reason);
    write_all(*stream_, client_->proof(), [this, reason](const std::error_code&) { reject(reason); });
  }

  void on_verdict() {
    const Rejection reason = client_->on_verdict(received(verdict_bytes));
    if (reason != Rejection::none) return reject(reason);
    const Hello& other = client_->peer();
    if (target_.rank >= 0 && static_cast<int>(other.rank) != target_.rank) {
      return abort(fmt::format("the peer is rank {} (host {}, pid {})", other.rank, other.host, other.pid));
    }
    if (!is_on_callback_) dialer_.reachable_.insert(target_.rank);
    if (target_.may_use_callback) dialer_.forwarders_.erase(target_.rank);
    if (forwarder_ >= 0) dialer_.forwarders_[target_.rank] = forwarder_;
    end({std::move(stream_), other, address_, "", false});
  }

  void on_io_error(const std::error_code& error) override {
    if (client_->version() != 0) return abort("the peer closed the connection: " + error.message());
    on_route_failed("the peer closed the connection without responding (" + error.message() +
                    "); check that it is a tacit process and that `tls` is the same on all ranks");
  }

  // Another job may hold the port temporarily, but a version or secret mismatch is permanent.
  void reject(Rejection reason) {
    abort(describe_rejection(reason, *client_), reason == Rejection::version || reason == Rejection::secret);
  }

  void abort(const std::string& reason, bool permanent = false) {
    end({nullptr, client_->peer(), target_.address,
         fmt::format("{}, port {}: {}", target_.address, target_.port, reason), permanent});
  }

  void end(DialResult result) {
    deadline_ = retry_timer_ = forward_timer_ = nullptr;
    if (std::exchange(is_done_, true)) return;
    const auto callback = std::move(done_);
    dialer_.loop_.post([&dialer = dialer_] {
      dialer.attempts_.remove_if([](const auto& entry) { return entry->is_done(); });
    });
    callback(std::move(result));
  }

  Dialer& dialer_;
  const Target target_;
  const Hello local_;
  std::optional<ClientHandshake> client_{std::in_place, dialer_.secret_, local_};  // one per route
  std::shared_ptr<tcp::socket> socket_;
  std::function<void(DialResult)> done_;
  Timer retry_timer_, forward_timer_;
  using Requests = std::map<int, std::unique_ptr<Stream>>;  // by the forwarder's rank, until it confirms
  const std::shared_ptr<Requests> requests_ = std::make_shared<Requests>();
  std::array<std::byte, 1> confirmation_{};
  int forwarder_ = -1;  // the rank through which the current callback leads
  bool has_dialed_ = false, is_on_callback_ = false;
  std::string address_;       // of the peer, on the current route
  std::string direct_error_;  // of dialing the target
};

Dialer::Dialer(EventLoop& loop, const Secret& secret, Tls* tls) : loop_(loop), secret_(secret), tls_(tls) {}

Dialer::~Dialer() = default;

void Dialer::dial(const Target& target, const Hello& local, std::function<void(DialResult)> done) {
  attempts_.push_back(std::make_unique<Attempt>(*this, target, local, std::move(done)));
  attempts_.back()->start();
}

void Dialer::add_callback(AuthenticatedPeer peer) {
  const auto rank = static_cast<int>(peer.hello.rank);
  if (std::ranges::none_of(attempts_, [&](const auto& attempt) { return attempt->offer(peer); }))
    callbacks_[rank] = std::move(peer);
}

}  // namespace tacit::tcp
