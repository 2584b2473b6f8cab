// As much of HTTP as a browser, curl and Prometheus need to look at a run, on one thread that never waits for
// a reader: slow ones get only the newest, idle and hostile ones are dropped.
#pragma once

#include <asio/ip/tcp.hpp>
#include <functional>
#include <memory>
#include <set>
#include <string>

#include "report/http.h"
#include "world/tcp/loop.h"

namespace tacit::http {

class Visit;

// All but the constructor and `run` belongs to the server's thread.
class Server {
 public:
  using Handler = std::function<Answer(const Request&)>;
  // Listens at once. Throws Error where the address is none of this machine or the port is taken; port 0
  // takes a free one.
  Server(const std::string& address, int port, Handler handler);
  ~Server();
  Server(const Server&) = delete;
  Server& operator=(const Server&) = delete;

  [[nodiscard]] int port() const { return port_; }
  // Does it on the server's thread and waits for it.
  void run(const std::function<void()>& task) { loop_.run(task); }
  // Calls again and again; the task says after how many seconds next.
  void repeat(std::function<double()> task);
  // Never again.
  void rest() { timer_ = nullptr; }

  // Whether anybody follows.
  [[nodiscard]] bool followed() const;
  // An event for all who follow, in place of one that a slow reader has not got yet.
  void tell(const std::shared_ptr<const std::string>& event);
  // Whether all have got what they were told.
  [[nodiscard]] bool told() const;

 private:
  friend class Visit;
  void accept();
  void forget(const std::shared_ptr<Visit>& visit) { visits_.erase(visit); }

  Handler handler_;
  tcp::Loop loop_;
  asio::ip::tcp::acceptor acceptor_;
  tcp::Alarm timer_, pause_;
  std::set<std::shared_ptr<Visit>> visits_;
  int port_ = 0;
};

}  // namespace tacit::http
