#include "backends/tcp/tunnel.h"

#include <sys/socket.h>

#include <condition_variable>
#include <cstring>
#include <deque>
#include <future>
#include <mutex>

#include "backends/interface.h"
#include "backends/tcp/connect.h"
#include "backends/tcp/forwarder.h"
#include "backends/tcp/sockets.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

class TlsTunnel final : public Tunnel, private AcceptPolicy {
 public:
  explicit TlsTunnel(const Secret& secret) : secret_(secret) {}
  ~TlsTunnel() override { loop_.stop(); }

  int listen(const std::string& address, int port) override {
    loop_.run([&] {
      listener_.open(address, port);
      port = listener_.port();
    });
    return port;
  }

  std::optional<Client> accept(double timeout_s) override {
    std::unique_lock lock(mutex_);
    if (!has_client_.wait_for(lock, to_duration(timeout_s), [this] { return !clients_.empty(); }))
      return std::nullopt;
    AuthenticatedPeer peer = std::move(clients_.front());
    clients_.pop_front();
    lock.unlock();
    return Client{expose(std::move(peer.stream)), peer.address};
  }

  int connect(const std::string& host, int port, double timeout_s) override {
    DialResult result;
    for (const std::string& address : resolve_host(host, "the address")) {
      result = dial({.address = address, .port = port, .deadline_s = timeout_s, .handshake_s = handshake_s});
      if (result.stream) return expose(std::move(result.stream));
      if (result.permanent) break;
    }
    throw Error(result.error, result.permanent ? ErrorKind::invalid_argument : ErrorKind::timeout);
  }

  void splice(int one, int other, tacit_rate_limit limit) override {
    loop_.run([&] { forwarder_.splice(adopt(one), adopt(other), limit); });
  }

 private:
  static constexpr double handshake_s = 20;

  Hello hello() const override {
    Hello local;
    local.job = sha256("tunnel");
    return local;
  }
  bool accepts(const Hello& /*client*/) override { return true; }
  void on_connected(AuthenticatedPeer peer) override {
    const std::lock_guard lock(mutex_);
    clients_.push_back(std::move(peer));
    has_client_.notify_one();
  }

  DialResult dial(const Target& target) {
    const auto done = std::make_shared<std::promise<DialResult>>();
    std::future<DialResult> result = done->get_future();
    loop_.run([&] {
      dialer_.dial(target, hello(), [done](DialResult dialed) { done->set_value(std::move(dialed)); });
    });
    return result.get();
  }

  // Returns a local socket that carries the stream's bytes.
  int expose(std::unique_ptr<Stream> stream) {
    std::array<int, 2> ends{};
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data()) != 0)
      fail<ErrorKind::io>("cannot create a socket: {}", std::strerror(errno));
    close_in_children(ends[1]);
    loop_.run([&] {
      configure_tunnel_socket(stream->socket());
      forwarder_.splice(std::move(stream), adopt(ends[0]));
    });
    return ends[1];
  }

  // Asio only reads and writes the socket, so its family does not matter.
  std::unique_ptr<Stream> adopt(int socket) {
    close_in_children(socket);
    return make_plain_stream({loop_.context(), asio::ip::tcp::v4(), socket});
  }

  const Secret secret_;
  const std::shared_ptr<Tls> tls_ = make_tls(secret_, /*always=*/true);
  EventLoop loop_{[](const std::string& message) { fmt::print(stderr, "tacit: I/O thread: {}\n", message); }};
  // Accessed on the event loop thread.
  Listener listener_{loop_, {.secret = secret_, .tls = tls_.get(), .deadline_s = handshake_s}, *this};
  Dialer dialer_{loop_, secret_, tls_.get()};
  Forwarder forwarder_{loop_};

  std::mutex mutex_;  // guards the members below
  std::condition_variable has_client_;
  std::deque<AuthenticatedPeer> clients_;
};

}  // namespace

std::unique_ptr<Tunnel> make_tunnel(const Secret& secret) {
  return std::make_unique<TlsTunnel>(secret);
}

}  // namespace tacit::tcp
