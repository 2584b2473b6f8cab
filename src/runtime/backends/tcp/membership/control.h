// The control plane: a connection from every rank to the coordinator, used for rendezvous, failure detection
// and shutdown. It carries only small messages and heartbeats, which are sent regardless of what the node is
// doing. docs/concepts/membership.md explains the protocol.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "backends/tcp/membership/membership.h"
#include "backends/tcp/network/connect.h"
#include "backends/tcp/network/roster.h"

namespace tacit::tcp {

struct FailurePolicy {
  double heartbeat_timeout_s = 10;  // a process is considered dead after this long without a heartbeat
  double timeout_s = 300;           // maximum wait in a round for ranks that make no progress
  int min_ranks = 0;                // quorum needed to continue after a failure; 0 disables fault tolerance

  bool describes_status = true;  // errors include what the lost ranks' engines were doing
  // Set only with --min-nodes, for which it selects ShrinkingCoordinator.
  std::optional<Roster> roster = {};
};

// Computes a round's result on the coordinator from the contributions in rank order. Throwing RuntimeError
// fails the job.
using Combiner = std::function<std::string(const std::vector<std::string>& parts)>;

// A control connection with checksummed messages. Use only on the event loop thread, and do not destroy it
// from within its callbacks.
class ControlChannel {
 public:
  struct Callbacks {
    // Throwing RuntimeError closes the channel.
    std::function<void(MessageType type, std::string_view text)> on_message;
    std::function<void(const std::string& reason)> on_closed;  // called once
    std::function<void()> on_flushed = [] {};                  // all queued messages have been written
  };

  ControlChannel(std::unique_ptr<Stream> stream, Callbacks callbacks);
  ControlChannel(const ControlChannel&) = delete;
  ControlChannel& operator=(const ControlChannel&) = delete;

  void send(MessageType type, std::string_view text);
  // Queues a message that is written together with the next send(), which must follow at once.
  void queue(MessageType type, std::string_view text);
  // Returns the number of bytes that have not been written yet.
  [[nodiscard]] std::size_t unsent_bytes() const { return queued_.size() + writing_.size(); }
  [[nodiscard]] bool is_open() const { return open_; }

 private:
  void read_next();
  void dispatch(const MessageHeader& header);
  void write();
  void close(const std::string& reason);

  std::unique_ptr<Stream> stream_;
  Callbacks callbacks_;
  std::byte header_[message_header_bytes];
  std::string body_, queued_, writing_;
  bool open_ = true, write_failed_ = false;
};

// One rank's endpoint of the control plane. Construct it on the event loop thread. It must outlive the loop's
// pending handlers, even after leave().
class ControlEndpoint {
 public:
  ControlEndpoint(Scheduler& loop, Membership& members, const FailurePolicy& policy);
  virtual ~ControlEndpoint() = default;
  ControlEndpoint(const ControlEndpoint&) = delete;
  ControlEndpoint& operator=(const ControlEndpoint&) = delete;

  // Runs a control round: each rank contributes `text` and receives the combined result. All ranks must enter
  // the same rounds in the same order. Throws RuntimeError if the job fails. Call on the node's thread.
  std::string run_round(RoundKind kind, const std::string& text, const Combiner& combine);
  // The two halves of run_round(). wait_result() returns nullopt on timeout.
  void start_round(RoundKind kind, const std::string& text, const Combiner& combine);
  [[nodiscard]] std::optional<std::string> wait_result(double seconds);
  // Reports a failure of `failed_rank`, detected in `epoch`, to all ranks. The first report wins.
  // Thread-safe.
  void fail(int failed_rank, const std::string& error_message, std::uint32_t epoch,
            ErrorKind kind = ErrorKind::peer_lost);
  // Sends a vote to the coordinator; see Membership::await_outcome(). Call on the event loop thread.
  virtual void vote(const Vote& vote) = 0;
  // Switches the round numbering to a new generation. Call on the node's thread.
  void begin_generation(std::uint32_t generation) { round_ = round_base(generation); }
  // Sends a goodbye and waits until it and all earlier messages have been received. Waits for at most the
  // heartbeat timeout, or briefly if the job has failed. Call on the node's thread.
  void leave();
  // The nonblocking form of leave(). Calls `on_done` on the event loop thread.
  void send_goodbye(std::function<void()> on_done);
  // Enables or disables membership changes. Call on the event loop thread.
  void set_elastic(bool enabled) { elastic_ = enabled; }
  // Deactivates this endpoint after its replacement has connected to `coordinator`. It then ignores incoming
  // messages, redirects its own clients, and closes their connections after the heartbeat timeout. Call on
  // the event loop thread, outside this object's callbacks.
  virtual void retire(int coordinator);
  // Rejects a client, sending it the reason and the actual coordinator if given, and ignores its messages.
  // Call on the event loop thread.
  void reject(AuthenticatedPeer peer, const std::optional<FailureReport>& reason, int coordinator = -1);

 protected:
  // These run on the event loop thread.
  virtual void contribute(const RoundMessage& part, const Combiner& combine) = 0;
  virtual void report(const FailureReport& failure) = 0;
  virtual void queue_goodbye() = 0;
  virtual void close_connections() { rejected_.clear(); }
  // Returns true if no peer still has to receive a message.
  [[nodiscard]] virtual bool is_drained() const = 0;
  // Called several times per second.
  virtual void tick() = 0;
  [[nodiscard]] bool is_elastic() const { return elastic_ && policy_.min_ranks > 0; }

  void check_rank(int rank) const;
  void deliver_result(const RoundMessage& result);
  void finish_if_drained();
  [[nodiscard]] std::string make_heartbeat();
  // Format a heartbeat timeout, a lost connection and the last status of some ranks for error messages. The
  // latter also suggests `min_ranks` if the job does not use it.
  [[nodiscard]] std::string timeout_message() const;
  [[nodiscard]] std::string disconnect_message(int rank, const std::string& reason) const;
  [[nodiscard]] std::string last_status_suffix(const std::vector<int>& ranks) const;
  // Returns the heartbeat timeout in ticks. Counting ticks rather than time keeps a process that was itself
  // suspended from declaring the others dead.
  [[nodiscard]] double timeout_ticks() const { return 1 + policy_.heartbeat_timeout_s / tick_s_; }

  Scheduler& loop_;
  Membership& members_;
  const FailurePolicy policy_;
  const double tick_s_;
  long ticks_ = 0;  // completed
  std::vector<std::unique_ptr<ControlChannel>> rejected_;

 private:
  void schedule_tick();
  void prune_rejected();

  Timer tick_timer_;
  bool elastic_ = false;
  long heartbeats_ = 0;
  std::uint64_t round_ = 0;  // accessed only by the node's thread
  std::uint64_t result_round_ = 0;
  std::string result_;
  std::function<void()> on_done_;
};

struct CoordinatorConnection {
  int rank;
  std::unique_ptr<Stream> stream;
  // Called in an elastic job when the coordinator is lost. `next` is the rank that it redirected to, or -1.
  std::function<void(const std::string& reason, int next)> on_lost;
  std::function<void()> on_alive = [] {};  // called for each message from the coordinator
  bool joining = false;                    // this process is joining a running job
};

// Returns the endpoint of a rank other than the coordinator.
std::unique_ptr<ControlEndpoint> make_client(Scheduler& loop, Membership& members,
                                             const FailurePolicy& policy, CoordinatorConnection coordinator);

}  // namespace tacit::tcp
