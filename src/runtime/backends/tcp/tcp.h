// The TCP backend: one process per node, on any number of hosts.
#pragma once

#include <memory>
#include <string>

#include "backends/backend.h"
#include "backends/tcp/membership/job_settings.h"
#include "backends/tcp/membership/membership.h"

namespace tacit::tcp {

class EventLoop;
class Stream;

std::unique_ptr<Backend> make_backend(const JobSettings& settings);

// A rank's membership in a job that communicates through channels instead of an Engine, as a script does. It
// implements private_api/job.h, which has the contract. Thread-safe. Failures throw RuntimeError.
class Job {
 public:
  struct Store {
    int port;
    int server_socket;
  };

  virtual ~Job() = default;
  virtual int open_channel(int peer, const std::string& name) = 0;
  // Like open_channel(), but passes the channel's stream, or null after a failure, to `done`. That runs on
  // the thread of event_loop().
  virtual void connect(int peer, const std::string& name,
                       std::function<void(std::unique_ptr<Stream>)> done) = 0;
  [[nodiscard]] virtual EventLoop& event_loop() = 0;
  virtual Store store() = 0;
  virtual void check(double seconds) = 0;
  virtual void abort(const std::string& reason) = 0;
  virtual void restart() = 0;
  [[nodiscard]] virtual bool is_restarting() const = 0;
  virtual void end() = 0;

  // Returns whether the job continues without lost machines. Its ranks must then vote on each operation.
  [[nodiscard]] virtual bool may_shrink() const = 0;
  [[nodiscard]] virtual Generation latest_generation() const = 0;
  virtual void vote(const Vote& vote) = 0;
  virtual Outcome await_outcome(const Vote& vote, double seconds) = 0;
  // Reports a peer that this rank cannot reach. A later generation follows, unless the job fails.
  virtual void report(int peer, std::uint32_t generation, const std::string& reason, ErrorKind kind) = 0;
};

// Returns the vote for the operation with this name in a generation. `timeout_s` is that of the voters' waits
// for each other. Those expire before the vote does, because their reports tell a slow rank from its peers.
Vote make_vote(const std::string& name, std::uint32_t generation, std::vector<int> voters = {},
               double timeout_s = 0);

// Collective: connects the ranks.
std::unique_ptr<Job> join_job(const JobSettings& settings);

}  // namespace tacit::tcp
