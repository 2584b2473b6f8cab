// The control plane: a connection from every rank to the coordinator, used for rendezvous, failure detection
// and shutdown. It carries only small messages and heartbeats, sent several times per second regardless of
// what the node is doing, so a busy data connection does not make a process look dead. Rank 0 is the initial
// coordinator. In an elastic job, the oldest remaining member succeeds it.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "world/tcp/connect.h"
#include "world/tcp/membership.h"

namespace tacit::tcp {

struct Patience {
  double silence_s = 10;   // a process is considered dead after this long without a heartbeat
  double timeout_s = 300;  // maximum wait in a round for ranks that make no progress
  int least = 0;           // quorum needed to continue after a failure; 0 disables fault tolerance
};

// Computes a round's result on the coordinator from the contributions in rank order. Throwing Error fails the
// job.
using Answer = std::function<std::string(const std::vector<std::string>& parts)>;

// A control connection with checksummed messages. Use only on the event loop thread, and do not destroy it
// from within its callbacks.
class ControlChannel {
 public:
  struct Callbacks {
    std::function<void(MessageType type, std::string_view text)> heard;  // throwing Error closes the channel
    std::function<void(const std::string& why)> ended;                   // called once
    std::function<void()> said = [] {};                                  // all queued messages have been written
  };

  ControlChannel(std::unique_ptr<Stream> stream, Callbacks callbacks);
  ControlChannel(const ControlChannel&) = delete;
  ControlChannel& operator=(const ControlChannel&) = delete;

  void say(MessageType type, std::string_view text);
  // Returns the number of bytes that have not been written yet.
  [[nodiscard]] std::size_t unsaid() const { return waiting_.size() + leaving_.size(); }
  [[nodiscard]] bool open() const { return open_; }

 private:
  void listen();
  void take(const MessageHeader& header);
  void write();
  void end(const std::string& why);

  std::unique_ptr<Stream> stream_;
  Callbacks callbacks_;
  std::byte header_[message_header_bytes];
  std::string text_, waiting_, leaving_;
  bool open_ = true, mute_ = false;
};

// One rank's endpoint of the control plane. Construct it on the event loop thread. It must outlive the loop's
// pending handlers, even after leave().
class Control {
 public:
  Control(Scheduler& loop, Membership& members, const Patience& patience);
  virtual ~Control() = default;
  Control(const Control&) = delete;
  Control& operator=(const Control&) = delete;

  // Runs a control round: each rank contributes `text` and receives the combined result. All ranks must enter
  // the same rounds in the same order. Throws Error if the job fails. Call on the node's thread.
  std::string gather(Cause cause, const std::string& text, const Answer& answer);
  // The two halves of run_round(). wait_result() returns nullopt on timeout.
  void say(Cause cause, const std::string& text, const Answer& answer);
  [[nodiscard]] std::optional<std::string> hear(double seconds);
  // Reports a failure of `failed_rank`, detected in `epoch`, to all ranks. The first report wins.
  // Thread-safe.
  void fail(int culprit, const std::string& what, std::uint32_t play, ErrorKind kind = ErrorKind::peer_lost);
  // Switches the round numbering to a new generation. Call on the node's thread.
  void begin(std::uint32_t generation) { round_ = rounds_before(generation); }
  // Sends a goodbye and waits until it and all earlier messages have been received. Waits for at most the
  // heartbeat timeout, or briefly if the job has failed. Call on the node's thread.
  void leave();
  // The nonblocking form of leave(). Calls `on_done` on the event loop thread.
  void say_goodbye(std::function<void()> parted);
  // Enables or disables membership changes. Call on the event loop thread.
  void let_members_change(bool may) { may_change_ = may; }
  // Deactivates this endpoint after its replacement has connected to `coordinator`. It then ignores incoming
  // messages and only redirects its own clients. Call on the event loop thread, outside this object's
  // callbacks.
  virtual void retire(int /*centre*/) { ticking_ = nullptr; }
  // Rejects a client, sending it the reason and the actual coordinator if given, and ignores its messages.
  // Call on the event loop thread.
  void turn_away(AuthenticatedPeer peer, const std::string& why, int centre = -1);

 protected:
  // These run on the event loop thread.
  virtual void contribute(const Part& part, const Answer& answer) = 0;
  virtual void report(const Complaint& complaint) = 0;
  virtual void say_goodbye() = 0;
  // Returns true if no peer still has to receive a message.
  [[nodiscard]] virtual bool alone() const = 0;
  // Called several times per second.
  virtual void tick() = 0;
  [[nodiscard]] bool goes_on() const { return may_change_ && patience_.least > 0; }

  void must_exist(int rank) const;
  void hand_out(const Part& whole);
  void tell_if_alone();
  [[nodiscard]] std::string beat();
  // Format a heartbeat timeout, a lost connection and a rank's last status for error messages.
  [[nodiscard]] std::string silence() const;
  [[nodiscard]] std::string death(int rank, const std::string& why) const;
  [[nodiscard]] std::string last(int rank) const;
  // Returns a line that suggests `min_ranks` if the job does not use it, else "".
  [[nodiscard]] std::string elastic_hint() const;
  // Returns the heartbeat timeout in ticks. Counting ticks rather than time keeps a process that was itself
  // suspended from declaring the others dead.
  [[nodiscard]] double most_ticks() const { return 1 + patience_.silence_s / tick_s_; }

  Scheduler& loop_;
  Membership& members_;
  const Patience patience_;
  const double tick_s_;
  std::vector<std::unique_ptr<ControlChannel>> turned_away_;

 private:
  void keep_ticking();

  Alarm ticking_;
  bool may_change_ = false;
  long beats_ = 0;
  std::uint64_t round_ = 0;  // accessed only by the node's thread
  std::uint64_t heard_round_ = 0;
  std::string heard_;
  std::function<void()> parted_;
};

struct Centre {
  int rank;
  std::unique_ptr<Stream> stream;
  // Called in an elastic job when the coordinator is lost. `next` is the rank that it redirected to, or -1.
  std::function<void(const std::string& why, int next)> lost;
  std::function<void()> lives = [] {};  // called for each message from the coordinator
  bool takes_in = false;                // this process is joining a running job
};
// Returns the endpoint of a rank other than the coordinator.
std::unique_ptr<Control> make_client(Scheduler& loop, Membership& members, const Patience& patience,
                                     Centre centre);

}  // namespace tacit::tcp
