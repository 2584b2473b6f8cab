// The coordinator's endpoint of the control plane.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "backends/tcp/control.h"

namespace tacit::tcp {

// Decides the cause of a failure and the members of each generation.
class Coordinator final : public ControlEndpoint {
 public:
  // While there is no quorum, `probe` is called repeatedly with the ranks that may follow another
  // coordinator.
  Coordinator(Scheduler& loop, Membership& members, const FailurePolicy& policy,
              std::function<void(std::vector<int> absent)> probe = {});
  ~Coordinator() override;

  void retire(int coordinator) override;
  void vote(const Vote& vote) override { count_vote(members_.rank(), vote); }
  // Returns whether the client is looking for a later job at this address. Call on the event loop thread.
  [[nodiscard]] bool is_for_next_job(const Hello& client) const;
  // Accepts an authenticated rank. Call on the event loop thread.
  void accept(AuthenticatedPeer peer);
  // Takes over from a coordinator that was lost at time `since_s`. Starts a new generation once all younger
  // members have reconnected or timed out.
  void take_over(const std::string& reason, double since_s);
  // Returns true while waiting for the members to reconnect.
  [[nodiscard]] bool is_recovering() const { return recovery_timer_ != nullptr; }
  // Blocks until all ranks have connected. Returns false on timeout. Call on the node's thread.
  bool wait_for_ranks(double seconds);
  // Returns the ranks that have not connected. Call on the event loop thread.
  [[nodiscard]] std::vector<int> missing() const;
  // Fails the job on all ranks with exactly this message. Call on the event loop thread.
  void fail_job(const std::string& error_message, ErrorKind kind = ErrorKind::peer_lost);

 private:
  struct RankState;

  void contribute(const RoundMessage& part, const Combiner& combine) override;
  void report(const FailureReport& failure) override { this->report(failure, members_.rank()); }
  void queue_goodbye() override;
  void close_connections() override;
  [[nodiscard]] bool is_drained() const override;
  void tick() override;

  struct Ballot {
    std::vector<int> missing;  // voters
    Timer deadline;
  };

  void await_members();
  [[nodiscard]] bool is_quorum(const std::vector<int>& ranks) const;
  [[nodiscard]] std::vector<int> ranks_to_evict(const FailureReport& failure, int reporter);
  void drop(int rank);
  [[nodiscard]] std::string rejection_reason(const AuthenticatedPeer& peer) const;
  [[nodiscard]] bool is_alive(int rank) const;
  void connect(int rank, std::unique_ptr<Stream> stream);
  void admit(int rank, const RoundMessage& part);
  void start_generation(const Generation& next);
  void on_message(int rank, MessageType type, std::string_view text);
  void on_disconnect(int rank, const std::string& reason);
  void report(const FailureReport& failure, int reporter);
  void add_contribution(int rank, RoundMessage part);
  void complete_round();
  void deliver_when_flushed();
  [[nodiscard]] bool is_done() const { return pending_result_ && pending_result_->kind == RoundKind::finish; }
  void send_heartbeats();
  void check_heartbeats();
  void check_round();
  [[nodiscard]] Generation next_generation(const std::vector<int>& lost, const std::string& reason) const;
  void continue_without(const std::vector<int>& lost, const std::string& reason,
                        const std::string& details = "", ErrorKind kind = ErrorKind::peer_lost);
  void shrink(const std::vector<int>& lost, const std::string& reason, ErrorKind kind);
  void evict(const std::vector<int>& ranks, const std::string& reason);
  void count_vote(int rank, const Vote& vote);
  void send_failure(int rank, const std::string& message, ErrorKind kind = ErrorKind::peer_lost);
  void broadcast(MessageType type, const std::string& text);
  [[nodiscard]] std::vector<StatusReport> digest() const;
  [[nodiscard]] RankState& state(int rank) const { return *ranks_[static_cast<std::size_t>(rank)]; }

  std::vector<std::unique_ptr<RankState>> ranks_;
  std::vector<int> succession_;  // the members, oldest first
  int connected_ = 1;            // guarded by the Membership mutex
  bool assembled_ = false, goodbye_sent_ = false, failure_reported_ = false, send_all_members_ = false,
       retired_ = false;
  std::uint32_t generation_ = 1;
  std::uint64_t completed_ = 0;              // the last completed round
  std::map<std::uint64_t, Ballot> ballots_;  // of this generation
  std::string recovery_reason_;
  double recovery_start_s_ = 0;
  const std::function<void(std::vector<int> absent)> probe_;
  Combiner combine_;
  std::optional<RoundMessage> pending_result_;  // held until it has been sent to all ranks
  Timer report_timer_, recovery_timer_;
};

}  // namespace tacit::tcp
