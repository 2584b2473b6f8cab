// The coordinator's endpoint of the control plane.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "world/tcp/control.h"

namespace tacit::tcp {

// Decides the cause of a failure and the members of each generation.
class Coordinator final : public Control {
 public:
  // While there is no quorum, `probe` is called repeatedly with the ranks that may follow another
  // coordinator.
  Coordinator(Scheduler& loop, Membership& members, const Patience& patience,
              std::function<void(std::vector<int> away)> look = {});
  ~Coordinator() override;

  void retire(int centre) override;
  // Accepts an authenticated rank. Call on the event loop thread.
  void enter(AuthenticatedPeer peer);
  // Takes over from a coordinator that was lost at time `since_s`. Starts a new generation once all younger
  // members have reconnected or timed out.
  void succeed(const std::string& why, double since_s);
  // Returns true while waiting for the members to reconnect.
  [[nodiscard]] bool awaits() const { return awaiting_ != nullptr; }
  // Blocks until all ranks have connected. Returns false on timeout. Call on the node's thread.
  bool assemble(double seconds);
  // Returns the ranks that have not connected. Call on the event loop thread.
  [[nodiscard]] std::vector<int> missing() const;
  // Fails the job on all ranks with exactly this message. Call on the event loop thread.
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
  std::vector<int> line_;  // the members, oldest first
  int present_ = 1;        // guarded by the Membership mutex
  bool assembled_ = false, said_goodbye_ = false, complained_ = false, tells_all_ = false, retired_ = false;
  std::uint32_t generation_ = 1;
  std::uint64_t completed_ = 0;  // the last completed round
  std::string awaited_why_;
  double awaited_since_s_ = 0;
  const std::function<void(std::vector<int> away)> look_;
  std::size_t ticks_ = 0;
  Answer answer_;
  std::optional<Part> whole_;  // result of a completed round, until it has been sent to all ranks
  Alarm story_, awaiting_;
};

}  // namespace tacit::tcp
