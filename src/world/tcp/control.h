// The star of connections between one rank, the centre, and all others, on which a job meets, lives and ends.
// It carries small messages and a beat of every process several times a second, whatever its node does, and
// nothing else: a busy network does not make a process look dead. The centre is rank 0; where others may go
// on without it, the one that came first of them takes its place.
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
  double silence_s = 10;   // of a process: then it counts as dead
  double timeout_s = 300;  // of ranks that get no further while others wait for them in a round
  int least = 0;           // ranks that go on without the others; 0: none do
};

// What the centre makes of what all have said, in rank order. May throw Error: the job fails with it.
using Answer = std::function<std::string(const std::vector<std::string>& parts)>;

// One connection, whose messages are checked before they are believed. For the loop's thread. Its owner drops
// it later than from within its calls.
class ControlChannel {
 public:
  struct Callbacks {
    std::function<void(MessageType type, std::string_view text)> heard;  // may throw Error: that ends it
    std::function<void(const std::string& why)> ended;                   // once
    std::function<void()> said = [] {};                                  // all that was to be said has left
  };

  ControlChannel(std::unique_ptr<Stream> stream, Callbacks callbacks);
  ControlChannel(const ControlChannel&) = delete;
  ControlChannel& operator=(const ControlChannel&) = delete;

  void say(MessageType type, std::string_view text);
  // Bytes that have not left yet.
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

// One rank's end of the star. Made on the loop's thread; it must outlive what the loop does, after `leave`.
class Control {
 public:
  Control(Scheduler& loop, Membership& members, const Patience& patience);
  virtual ~Control() = default;
  Control(const Control&) = delete;
  Control& operator=(const Control&) = delete;

  // A round: every rank says its part and is handed what comes of it. All ranks come to the same rounds in
  // the same order. Throws Error if the job fails. From the node's thread.
  std::string gather(Cause cause, const std::string& text, const Answer& answer);
  // Its two halves: says the part, and what came of it if it did within so many seconds.
  void say(Cause cause, const std::string& text, const Answer& answer);
  [[nodiscard]] std::optional<std::string> hear(double seconds);
  // Tells all that the job has failed and at whom; the first to say so counts. `play`: in which it was found.
  // From any thread.
  void fail(int culprit, const std::string& what, std::uint32_t play, ErrorKind kind = ErrorKind::peer_lost);
  // From here on rounds are those of another generation. From the node's thread.
  void begin(std::uint32_t generation) { round_ = rounds_before(generation); }
  // Says goodbye, and waits until the others have heard it, and what was said before: as long as silence is
  // allowed to last, or a moment once the job has failed. From the node's thread.
  void leave();
  // Its first half: `parted` is called, on the loop's thread, once they have.
  void say_goodbye(std::function<void()> parted);
  // Whether ranks may go on without others by now. On the loop's thread.
  void let_members_change(bool may) { may_change_ = may; }
  // Another one has taken its place, connected with that centre: it says nothing any more, but to those who
  // took this process for the centre, and hears nothing. On the loop's thread, but not from within its own
  // calls.
  virtual void retire(int /*centre*/) { ticking_ = nullptr; }
  // Somebody who has called is told why not here, and who is the centre instead, as far as there is such;
  // what it says no longer matters. On the loop's thread.
  void turn_away(AuthenticatedPeer peer, const std::string& why, int centre = -1);

 protected:
  // All on the loop's thread.
  virtual void contribute(const Part& part, const Answer& answer) = 0;
  virtual void report(const Complaint& complaint) = 0;
  virtual void say_goodbye() = 0;
  // Whether nobody is left to whom something must still be said.
  [[nodiscard]] virtual bool alone() const = 0;
  // Several times a second.
  virtual void tick() = 0;
  [[nodiscard]] bool goes_on() const { return may_change_ && patience_.least > 0; }

  void must_exist(int rank) const;
  void hand_out(const Part& whole);
  void tell_if_alone();
  [[nodiscard]] std::string beat();
  // What others say of one of whom nothing is heard, whose connection ended; and what it did before.
  [[nodiscard]] std::string silence() const;
  [[nodiscard]] std::string death(int rank, const std::string& why) const;
  [[nodiscard]] std::string last(int rank) const;
  // Returns a line that suggests `least` if the job does not use it, else "".
  [[nodiscard]] std::string elastic_hint() const;
  // How many ticks of silence make a death. Ticks, not time: a process that was itself stopped does not take
  // the others for dead.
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
  std::uint64_t round_ = 0;  // of the node's thread
  std::uint64_t heard_round_ = 0;
  std::string heard_;
  std::function<void()> parted_;
};

struct Centre {
  int rank;
  std::unique_ptr<Stream> stream;
  // It is lost, and why, in words: where others may go on without it. `next`: whom it follows itself, or -1.
  std::function<void(const std::string& why, int next)> lost;
  std::function<void()> lives = [] {};  // something has been heard of it
  bool takes_in = false;                // this process, which joins a job that is under way
};
// Every other rank's end: it is connected with the centre.
std::unique_ptr<Control> make_client(Scheduler& loop, Membership& members, const Patience& patience,
                                     Centre centre);

}  // namespace tacit::tcp
