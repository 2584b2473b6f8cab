#include "report/server.h"

#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <asio/buffer.hpp>
#include <asio/read_until.hpp>
#include <asio/write.hpp>
#include <utility>

#include "base/error.h"
#include "world/tcp/sockets.h"

namespace tacit::http {
namespace {

using Socket = asio::ip::tcp::socket;

constexpr std::size_t most_visits = 256, longest_head = 16384;
constexpr double asks_s = 10, reads_s = 30;  // that a visitor gets for a request, and for taking an answer

}  // namespace

// A connection: one request, one answer, and, for who follows, events.
class Visit : public std::enable_shared_from_this<Visit> {
 public:
  Visit(Server& server, Socket socket) : server_(server), socket_(std::move(socket)) {}

  void begin() {
    deadline_ = server_.loop_.after(asks_s, [self = shared_from_this()] { self->end(); });
    asio::async_read_until(socket_, asio::dynamic_buffer(head_, longest_head), "\r\n\r\n",
                           [self = shared_from_this()](const std::error_code& error, std::size_t length) {
                             if (error) return self->end();
                             self->answer(length);
                           });
  }

  void tell(std::shared_ptr<const std::string> event) {
    next_ = std::move(event);
    if (!writes_) write_next();
  }

  void end() {
    deadline_ = nullptr;
    std::error_code ignored;
    socket_.shutdown(Socket::shutdown_both, ignored);
    socket_.close(ignored);
    server_.forget(shared_from_this());
  }

  [[nodiscard]] bool follows() const { return answer_.follows; }
  [[nodiscard]] bool busy() const { return writes_; }

 private:
  void answer(std::size_t length) {
    const auto request = parse_request(std::string_view(head_).substr(0, length));
    if (!request) {
      answer_ = plain(400, "this is no request that a browser would send\n");
    } else if (request->method != "GET" && request->method != "HEAD") {
      answer_ = plain(405, "only GET and HEAD are answered here\n");
    } else {
      answer_ = server_.handler_(*request);
    }
    head_ = head_of(answer_);
    const bool whole = answer_.body && !(request && request->method == "HEAD");
    if (answer_.follows) notice_end();
    write({asio::buffer(head_), whole ? asio::buffer(*answer_.body) : asio::const_buffer()});
  }

  void write(const std::array<asio::const_buffer, 2>& parts) {
    writes_ = true;
    deadline_ = server_.loop_.after(reads_s, [self = shared_from_this()] { self->end(); });
    asio::async_write(socket_, parts, [self = shared_from_this()](const std::error_code& error, std::size_t) {
      self->writes_ = false;
      if (error || !self->answer_.follows) return self->end();
      self->deadline_ = nullptr;
      self->write_next();
    });
  }

  void write_next() {
    now_ = std::exchange(next_, nullptr);
    if (now_) write({asio::buffer(*now_), asio::const_buffer()});
  }

  // Who follows has nothing more to say; the end of it is that they have gone.
  void notice_end() {
    socket_.async_read_some(asio::buffer(ignored_),
                            [self = shared_from_this()](const std::error_code& error, std::size_t) {
                              if (error) return self->end();
                              self->notice_end();
                            });
  }

  Server& server_;
  Socket socket_;
  tcp::Alarm deadline_;
  std::string head_;
  Answer answer_;
  std::shared_ptr<const std::string> now_, next_;
  std::array<char, 64> ignored_{};
  bool writes_ = false;
};

Server::Server(const std::string& address, int port, Handler handler)
    : handler_(std::move(handler)),
      loop_([](const std::string&) {}),  // a visit that fails is over, the others go on
      acceptor_(loop_.context()) {
  std::error_code error;
  const auto ip = asio::ip::make_address(address == "localhost" ? "127.0.0.1" : address, error);
  if (error) fail("serve: {} is no address; write 127.0.0.1, 0.0.0.0 or one of this machine", address);
  const asio::ip::tcp::endpoint endpoint(ip, static_cast<std::uint16_t>(port));
  acceptor_.open(endpoint.protocol());
  tcp::keep_from_children(acceptor_.native_handle());
  acceptor_.set_option(asio::socket_base::reuse_address(true));
  acceptor_.bind(endpoint, error);
  if (!error) acceptor_.listen(asio::socket_base::max_listen_connections, error);
  if (error)
    fail("serve: port {} of {} cannot be had ({}); take another, or 0 for any", port, address,
         error.message());
  port_ = acceptor_.local_endpoint().port();
  loop_.run([this] {
    setpriority(PRIO_PROCESS, static_cast<id_t>(syscall(SYS_gettid)), 10);  // training comes first
    accept();
  });
}

Server::~Server() {
  loop_.run([this] {
    std::error_code ignored;
    acceptor_.close(ignored);
    timer_ = nullptr;
    pause_ = nullptr;
    while (!visits_.empty()) (*visits_.begin())->end();
  });
  loop_.stop();
}

void Server::accept() {
  acceptor_.async_accept([this](const std::error_code& error, Socket socket) {
    if (!acceptor_.is_open()) return;
    if (error) return void(pause_ = loop_.after(0.1, [this] { accept(); }));  // out of files, say
    tcp::keep_from_children(socket.native_handle());
    if (visits_.size() < most_visits) {
      const auto visit = std::make_shared<Visit>(*this, std::move(socket));
      visits_.insert(visit);
      visit->begin();
    }
    accept();
  });
}

void Server::repeat(std::function<double()> task) {
  timer_ = loop_.after(0, [this, task = std::move(task)] {
    double pause_s = 1;
    try {
      pause_s = task();
    } catch (const std::exception&) {  // the next time may be better
    }
    timer_ = loop_.after(pause_s, [this, task] { repeat(task); });
  });
}

bool Server::followed() const {
  return std::any_of(visits_.begin(), visits_.end(), [](const auto& visit) { return visit->follows(); });
}

void Server::tell(const std::shared_ptr<const std::string>& event) {
  const auto all = visits_;  // one that fails leaves
  for (const auto& visit : all) {
    if (visit->follows()) visit->tell(event);
  }
}

bool Server::told() const {
  return std::none_of(visits_.begin(), visits_.end(),
                      [](const auto& visit) { return visit->follows() && visit->busy(); });
}

}  // namespace tacit::http
