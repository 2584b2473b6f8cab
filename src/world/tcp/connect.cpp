#include "world/tcp/connect.h"

#include <algorithm>
#include <asio/ip/address.hpp>
#include <utility>

#include "base/error.h"
#include "world/tcp/sockets.h"

namespace tacit::tcp {
namespace {

using asio::ip::tcp;

// The host and pid are known only for an authenticated peer.
std::string whom(const Hello& hello) {
  const std::string more = hello.host.empty() ? "" : fmt::format(", host {}, pid {}", hello.host, hello.pid);
  return fmt::format("claiming rank {}{}, ", hello.rank, more);
}

std::string text_of(Refusal why, const Caller& caller) {
  switch (why) {
    case Refusal::version:
      return fmt::format(
          "the peer uses protocol version {}, but this process uses version {}; run the same version of tacit on all hosts",
          caller.version(), protocol);
    case Refusal::job: return "the peer belongs to a different job";
    case Refusal::secret:
      return "the peer has a different secret; TACIT_SECRET, or the contents of TACIT_SECRET_FILE, must be the same on all ranks";
    case Refusal::unexpected: return "the peer does not expect a connection from this process";
    case Refusal::garbage:
    case Refusal::none: break;
  }
  return "the peer is not a tacit process, or uses TLS; `tls` must be the same on all ranks";
}

}  // namespace

// Base class of a handshake in progress: a sequence of fixed-size messages with a deadline.
class Handshaking {
 public:
  Handshaking() = default;
  virtual ~Handshaking() = default;
  Handshaking(const Handshaking&) = delete;
  Handshaking& operator=(const Handshaking&) = delete;

  // Once this is true, the owner destroys the object, but never from within one of its callbacks.
  [[nodiscard]] bool over() const { return over_; }

 protected:
  using Then = std::function<void()>;

  virtual void broke_off(const std::error_code& error) = 0;

  // Reads bytes [first, last) of a message.
  void read(std::size_t first, std::size_t last, Then then) {
    read_whole(*stream_, std::span(buffer_).subspan(first, last - first),
               [this, then = std::move(then)](const auto& error) { error ? broke_off(error) : then(); });
  }
  void write(Piece bytes, Then then) {
    write_whole(*stream_, bytes,
                [this, then = std::move(then)](const auto& error) { error ? broke_off(error) : then(); });
  }
  [[nodiscard]] Piece came(std::size_t bytes) const { return Piece(buffer_).first(bytes); }

  Alarm deadline_;
  std::shared_ptr<void> opening_;
  std::unique_ptr<Stream> stream_;
  std::array<std::byte, answer_bytes> buffer_{};
  bool over_ = false;
};

// An accepted connection that has not been authenticated yet.
class Port::Pending final : public Handshaking {
 public:
  Pending(Port& port, std::string address)
      : port_(port), address_(std::move(address)), answerer_(port.rules_.secret) {}

  void start(tcp::socket socket) {
    deadline_ = port_.loop_.after(port_.rules_.deadline_s, [this] { leave("timed out in the handshake"); });
    opening_ = open_stream(port_.rules_.tls, std::move(socket), true, [this](auto stream, const auto& error) {
      if (error) return leave("failed the TLS handshake", error.message() + ", ");
      stream_ = std::move(stream);
      read(0, head_bytes, [this] { head(); });
    });
  }

  [[nodiscard]] const std::string& address() const { return address_; }

  // Records at most one reason per connection.
  void remark(const std::string& what, const std::string& who = "") {
    if (std::exchange(remarked_, true)) return;
    Remark& remark = port_.remarks_[what];
    ++remark.count;
    remark.last = who + "from " + address_;
  }

 private:
  void head() {
    const Refusal why = answerer_.head(came(head_bytes));
    if (why != Refusal::none) return refuse(why);
    read(head_bytes, hello_bytes, [this] { hello(); });
  }

  void hello() {
    const Refusal why = answerer_.hello(came(hello_bytes), port_.policy_.hello());
    if (why != Refusal::none) return refuse(why);
    write(answerer_.answer(), [this] { read(0, proof_bytes, [this] { proof(); }); });
  }

  void proof() {
    const Hello& caller = answerer_.other();
    if (answerer_.proof(came(proof_bytes)) != Refusal::none)
      return leave("had a different secret", whom(caller));
    const bool expected = port_.policy_.expects(caller);
    verdict_ = answerer_.verdict(expected ? Refusal::none : Refusal::unexpected);
    write(verdict_,
          [this, expected, &caller] { expected ? enter() : leave("were unexpected", whom(caller)); });
  }

  // Any further bytes belong to the stream's new owner.
  void enter() {
    AuthenticatedPeer peer{std::move(stream_), answerer_.other(), address_};
    AcceptPolicy& policy = port_.policy_;
    leave();
    policy.enter(std::move(peer));
  }

  // Sends the reason and waits until the client disconnects or the deadline passes.
  void refuse(Refusal why) {
    const Piece reason = answerer_.refusal(why);
    if (reason.empty()) return broke_off({});
    if (why == Refusal::version) {
      remark("used a different protocol version", fmt::format("version {}, ", answerer_.version()));
    } else {
      remark("belonged to a different job", whom(answerer_.other()));
    }
    write(reason, [this] { stream_->read_some(buffer_, [this](const auto&, std::size_t) { leave(); }); });
  }

  void broke_off(const std::error_code& /*error*/) override { leave("sent no valid handshake"); }

  void leave(const std::string& what, const std::string& who = "") {
    remark(what, who);
    leave();
  }

  void leave() {
    deadline_ = nullptr;
    over_ = true;
    const std::weak_ptr<const bool> here = port_.here_;
    port_.loop_.post([&port = port_, here] {
      if (!here.expired()) port.pending_.remove_if([](const auto& one) { return one->over(); });
    });
  }

  Port& port_;
  const std::string address_;
  Answerer answerer_;
  std::array<std::byte, verdict_bytes> verdict_{};
  bool remarked_ = false;
};

Port::Port(Loop& loop, const PortRules& rules, AcceptPolicy& policy)
    : loop_(loop), rules_(rules), policy_(policy), acceptor_(loop.context()) {}

Port::~Port() = default;

bool Port::listen(const tcp::endpoint& at) {
  acceptor_.open(at.protocol());
  keep_from_children(acceptor_.native_handle());
  acceptor_.set_option(tcp::acceptor::reuse_address(true));
  std::error_code error;
  acceptor_.bind(at, error);
  if (!error) acceptor_.listen(tcp::acceptor::max_listen_connections, error);
  if (!error) return true;
  acceptor_.close();
  if (error == asio::error::address_in_use) return false;
  fail("cannot listen on {}, port {}: {}", at.address().to_string(), at.port(), error.message());
}

void Port::open(const std::string& address, int first, int count) {
  const auto where = asio::ip::make_address(address);
  for (int k = 0; k < count; ++k) {
    if (listen({where, static_cast<unsigned short>(first + k)})) return accept();
  }
  const std::string which = count == 1 ? fmt::format("port {} is", first)
                                       : fmt::format("ports {} to {} are", first, first + count - 1);
  fail(
      "cannot listen on {}: {} in use by another process (see `ss -ltnp`); stop that process, or choose another port with `port` or MASTER_PORT",
      address, which);
}

int Port::number() const {
  return acceptor_.is_open() ? acceptor_.local_endpoint().port() : 0;
}

void Port::accept() {
  const std::weak_ptr<const bool> here = here_;
  acceptor_.async_accept([this, here](const std::error_code& error, tcp::socket socket) {
    if (here.expired() || !acceptor_.is_open()) return;
    if (!error) {
      come(std::move(socket));
      return accept();
    }
    // Out of file descriptors, or the client has already disconnected.
    if (!pending_.empty()) make_room();
    pause_ = loop_.after(0.05, [this] { accept(); });
  });
}

void Port::come(tcp::socket socket) {
  keep_from_children(socket.native_handle());
  std::error_code error;
  const auto from = socket.remote_endpoint(error);
  if (error) return;
  if (pending_.size() >= rules_.half_open) make_room();
  pending_.push_back(std::make_unique<Pending>(*this, from.address().to_string()));
  pending_.back()->start(std::move(socket));
}

// Evicts the oldest connection of the address that has the most, so that one address cannot crowd out the
// others.
void Port::make_room() {
  std::map<std::string_view, int> callers;
  for (const auto& one : pending_) ++callers[one->address()];
  const auto fewer = [](const auto& a, const auto& b) { return a.second < b.second; };
  const int most = std::max_element(callers.begin(), callers.end(), fewer)->second;
  const auto longest = std::find_if(pending_.begin(), pending_.end(),
                                    [&](const auto& one) { return callers[one->address()] == most; });
  (*longest)->remark("were evicted by newer connections");
  pending_.erase(longest);
}

std::string Port::remarks() const {
  std::string text;
  for (const auto& [what, remark] : remarks_) {
    text += fmt::format("{}{} {} (most recent: {})", text.empty() ? "" : "; ", remark.count, what, remark.last);
  }
  return text;
}

class Dialer::Call final : public Handshaking {
 public:
  Call(Dialer& dialer, const Target& target, const Hello& mine, std::function<void(Called)> done)
      : dialer_(dialer),
        target_(target),
        caller_(dialer.secret_, mine),
        socket_(std::make_shared<tcp::socket>(dialer.loop_.context())),
        done_(std::move(done)) {}
  ~Call() override {
    std::error_code ignored;
    socket_->close(ignored);
  }

  void start() {
    deadline_ = dialer_.loop_.after(target_.deadline_s, [this] {
      give_up(fmt::format("no {} within {:.0f} s", stream_ ? "response" : "connection", target_.deadline_s));
    });
    const tcp::endpoint there(asio::ip::make_address(target_.address),
                              static_cast<unsigned short>(target_.port));
    std::error_code ignored;  // async_connect() reports the error
    socket_->open(there.protocol(), ignored);
    keep_from_children(socket_->native_handle());
    socket_->async_connect(there, [this, socket = socket_](const std::error_code& error) {
      if (!socket->is_open()) return;
      error ? give_up(error.message()) : connected();
    });
  }

 private:
  void connected() {
    opening_ = open_stream(dialer_.tls_, std::move(*socket_), false, [this](auto stream, const auto& error) {
      if (error) return give_up("TLS handshake failed (" + error.message() + "); `tls` must be the same on all ranks");
      stream_ = std::move(stream);
      write(caller_.hello(), [this] { read(0, head_bytes, [this] { head(); }); });
    });
  }

  void head() {
    const Refusal why = caller_.head(came(head_bytes));
    if (why != Refusal::none) return refuse(why);
    read(head_bytes, answer_bytes, [this] { answered(); });
  }

  void answered() {
    const Refusal why = caller_.answer(buffer_);
    if (why == Refusal::none) {
      return write(caller_.proof(), [this] { read(0, verdict_bytes, [this] { judged(); }); });
    }
    if (why != Refusal::secret) return refuse(why);
    write_whole(*stream_, caller_.proof(), [this, why](const std::error_code&) { refuse(why); });
  }

  void judged() {
    const Refusal why = caller_.verdict(came(verdict_bytes));
    if (why != Refusal::none) return refuse(why);
    const Hello& other = caller_.other();
    if (target_.rank >= 0 && static_cast<int>(other.rank) != target_.rank) {
      return give_up(
          fmt::format("the peer is rank {} (host {}, pid {})", other.rank, other.host, other.pid));
    }
    end({std::move(stream_), other, target_.address, "", false});
  }

  void broke_off(const std::error_code& error) override {
    const bool spoke = caller_.version() != 0;
    give_up(spoke ? "the peer closed the connection: " + error.message()
                  : "the peer closed the connection without responding (" + error.message() +
                        "); check that it is a tacit process and that `tls` is the same on all ranks");
  }

  // Another job may hold the port temporarily, but a version or secret mismatch is permanent.
  void refuse(Refusal why) {
    give_up(text_of(why, caller_), why == Refusal::version || why == Refusal::secret);
  }

  void give_up(const std::string& why, bool final = false) {
    end({nullptr, caller_.other(), target_.address,
         fmt::format("{}, port {}: {}", target_.address, target_.port, why), final});
  }

  void end(Called called) {
    deadline_ = nullptr;
    if (std::exchange(over_, true)) return;
    const auto tell = std::move(done_);
    dialer_.loop_.post(
        [&dialer = dialer_] { dialer.calls_.remove_if([](const auto& one) { return one->over(); }); });
    tell(std::move(called));
  }

  Dialer& dialer_;
  const Target target_;
  Caller caller_;
  std::shared_ptr<tcp::socket> socket_;
  std::function<void(Called)> done_;
};

Dialer::Dialer(Loop& loop, const Secret& secret, const Tls* tls) : loop_(loop), secret_(secret), tls_(tls) {}

Dialer::~Dialer() = default;

void Dialer::call(const Target& target, const Hello& mine, std::function<void(Called)> done) {
  calls_.push_back(std::make_unique<Call>(*this, target, mine, std::move(done)));
  calls_.back()->start();
}

}  // namespace tacit::tcp
