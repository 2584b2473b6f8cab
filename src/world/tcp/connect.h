// Establishes authenticated connections between the processes of a job. Use only on the event loop thread.
#pragma once

#include <list>
#include <map>

#include "world/tcp/handshake.h"
#include "world/tcp/loop.h"
#include "world/tcp/stream.h"

namespace tacit::tcp {

// A connection whose peer has completed the handshake.
struct AuthenticatedPeer {
  std::unique_ptr<Stream> stream;
  Hello hello;
  std::string address;
};

// The callbacks through which a Listener consults its owner.
class AcceptPolicy {
 public:
  virtual ~AcceptPolicy() = default;
  // Returns this process's handshake message.
  [[nodiscard]] virtual Hello hello() const = 0;
  // Returns true if an authenticated client may connect now.
  [[nodiscard]] virtual bool expects(const Hello& caller) = 0;
  virtual void enter(AuthenticatedPeer peer) = 0;
};

struct PortRules {
  const Secret& secret;
  const Tls* tls = nullptr;
  std::size_t half_open = 64;  // maximum number of unauthenticated connections
  double deadline_s = 5;       // time allowed for the handshake
};

// Accepts connections from the other processes of a job. Other connections are closed and only counted for
// diagnostics.
class Port {
 public:
  Port(Loop& loop, const PortRules& rules, AcceptPolicy& policy);
  ~Port();
  Port(const Port&) = delete;
  Port& operator=(const Port&) = delete;

  // Listens on the first free port in [first, first + count), or on any port if `first` is 0. Throws Error if
  // none is free.
  void open(const std::string& address, int first, int count = 1);
  [[nodiscard]] int number() const;
  [[nodiscard]] std::size_t half_open() const { return pending_.size(); }
  // Returns a summary of the rejected connections, or "" if there were none.
  [[nodiscard]] std::string remarks() const;

 private:
  class Pending;
  struct Remark {
    long count = 0;
    std::string last;
  };

  bool listen(const asio::ip::tcp::endpoint& at);
  void accept();
  void come(asio::ip::tcp::socket socket);
  void make_room();

  Loop& loop_;
  const PortRules rules_;
  AcceptPolicy& policy_;
  asio::ip::tcp::acceptor acceptor_;
  Alarm pause_;
  std::list<std::unique_ptr<Pending>> pending_;
  std::map<std::string, Remark> remarks_;
  std::shared_ptr<const bool> here_ = std::make_shared<bool>(true);  // lets callbacks detect destruction
};

struct Target {
  std::string address;  // numeric address
  int port = 0;
  int rank = 0;  // expected rank of the server, or -1 for any
  double deadline_s = 5;
};

// The result of a connection attempt: a stream or an error.
struct Called {
  std::unique_ptr<Stream> stream;
  Hello hello;  // from the server
  std::string address;
  std::string why;  // for example "10.0.0.1, port 29500: connection refused"
  // Retrying is pointless: the server appears to belong to this job but is incompatible.
  bool final = false;
};

// Connects to the other processes of the job. Must outlive the event loop's pending handlers.
class Dialer {
 public:
  Dialer(Loop& loop, const Secret& secret, const Tls* tls);
  ~Dialer();
  Dialer(const Dialer&) = delete;
  Dialer& operator=(const Dialer&) = delete;

  void call(const Target& target, const Hello& mine, std::function<void(Called)> done);

 private:
  class Call;

  Loop& loop_;
  const Secret& secret_;
  const Tls* tls_;
  std::list<std::unique_ptr<Call>> calls_;
};

}  // namespace tacit::tcp
