// The centre's end of the star.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "world/tcp/control.h"

namespace tacit::tcp {

// It decides what the job has failed of, and who goes on.
class Coordinator final : public Control {
 public:
  // `look` is called again and again where too few are left, with those who may be somewhere else.
  Coordinator(Scheduler& loop, Membership& members, const Patience& patience,
              std::function<void(std::vector<int> away)> look = {});
  ~Coordinator() override;

  void retire(int centre) override;
  // A rank that has proved itself. On the loop's thread.
  void enter(AuthenticatedPeer peer);
  // Takes the place of the one before, who has been lost for so long, and begins a generation as soon as all
  // others are here who had come later than this one, or without them.
  void succeed(const std::string& why, double since_s);
  // Whether the members are to come together again.
  [[nodiscard]] bool awaits() const { return awaiting_ != nullptr; }
  // Waits until all have come. False if they have not in so many seconds. From the node's thread.
  bool assemble(double seconds);
  // Who has not come. On the loop's thread.
  [[nodiscard]] std::vector<int> missing() const;
  // The job has failed, in the very words. On the loop's thread.
  void declare(const std::string& what, ErrorKind kind = ErrorKind::peer_lost);

 private:
  struct RankState;

  void contribute(const Part& part, const Answer& answer) override;
  void report(const Complaint& complaint) override { this->report(complaint, members_.rank()); }
  void say_goodbye() override;
  [[nodiscard]] bool alone() const override;
  void tick() override;

  void await_members();
  void drop(int rank);
  [[nodiscard]] std::string refusal_of(const AuthenticatedPeer& peer) const;
  [[nodiscard]] bool lives(int rank) const;
  void connect(int rank, std::unique_ptr<Stream> stream);
  void admit(int rank, const Part& part);
  void begin(const Generation& next);
  void hear(int rank, MessageType type, std::string_view text);
  void lose(int rank, const std::string& why);
  void report(const Complaint& complaint, int reporter);
  void take(int rank, Part part);
  void complete();
  void hand_out_once_said();
  [[nodiscard]] bool is_done() const { return whole_ && whole_->cause == Cause::finish; }
  void watch();
  void watch_round();
  [[nodiscard]] Generation next_without(const std::vector<int>& lost, const std::string& why) const;
  void go_on_without(const std::vector<int>& lost, const std::string& why, const std::string& story = "", ErrorKind kind = ErrorKind::peer_lost);
  void say_to_all(MessageType type, const std::string& text);
  [[nodiscard]] std::string digest() const;
  [[nodiscard]] RankState& state(int rank) const { return *ranks_[static_cast<std::size_t>(rank)]; }

  std::vector<std::unique_ptr<RankState>> ranks_;
  std::vector<int> line_;  // the members, those who came first before others
  int present_ = 1;        // under the members' lock
  bool assembled_ = false, said_goodbye_ = false, complained_ = false, tells_all_ = false, retired_ = false;
  std::uint32_t generation_ = 1;
  std::uint64_t completed_ = 0;  // the last round that has been
  std::string awaited_why_;
  double awaited_since_s_ = 0;
  const std::function<void(std::vector<int> away)> look_;
  std::size_t ticks_ = 0;
  Answer answer_;
  std::optional<Part> whole_;  // of a round that is complete, until it has left for all
  Alarm story_, awaiting_;
};

}  // namespace tacit::tcp
