// The backend of a session, or a copy of weights, among some ranks of a Job.
#pragma once

#include <atomic>
#include <mutex>

#include "backends/process_engine.h"
#include "backends/tcp/tcp.h"

namespace tacit::tcp {

// Some ranks of a job that communicate with each other. The job must outlive the group's backends.
struct JobGroup {
  Job* job;
  int own_rank;
  std::vector<int> ranks;  // by member id
  std::string name;        // equal on these ranks, and unique in the job
};

// Connects the group's ranks that are members of the job. With --min-nodes, after the loss of a rank, each
// survivor throws MembershipChanged when it waits for the first round that was not committed.
// A rank that fails
// only closes its connections; it is the job that tells the other ranks why.
class JobBackend final : public ProcessBackend, private Commits {
 public:
  // Throws RuntimeError unless the group includes this rank once. Does not wait for the other ranks.
  JobBackend(JobGroup group, double timeout_s);
  ~JobBackend() override;

  int nodes() const override { return context_.size; }
  int first_rank() const override { return context_.rank; }
  std::vector<int> members() const override { return members_; }
  long generation() const override { return 1 + job_generation_ - first_generation_; }
  bool writes_host_files() const override;
  void rendezvous(const std::vector<ConfigEntry>& entries) override;
  Engine& open_engine() override;
  void close_engine() override;
  void interrupt(const std::string& reason) override;
  // After MembershipChanged, makes the latest generation the first of a new run.
  void restart();

 private:
  class Connections;

  [[nodiscard]] bool is_outdated() const { return group_.job->latest_generation().number != job_generation_; }
  // Returns the reason for the generation.
  std::string join_latest_generation();
  [[nodiscard]] std::vector<std::string> all_gather(std::string own);
  [[nodiscard]] Request exchange_with_all(const Message& message, std::span<const std::size_t> sizes = {});

  // ProcessBackend.
  void fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) override;
  std::string change_membership(std::unique_ptr<NodeState> program) override;

  // Commits.
  void vote(const std::string& round, double timeout_s) override;
  void await_commit(const std::string& round) override;
  void await_transfers(const std::function<void()>& wait, const std::function<int()>& late_node) override;
  [[nodiscard]] Outcome await_outcome(const std::string& round);
  [[nodiscard]] Vote vote_for(const std::string& round, double timeout_s = 0) const;

  const JobGroup group_;
  RankContext context_;
  std::uint32_t first_generation_ = 0;
  std::atomic<bool> is_interrupted_ = false;

  // The following describe the current generation.
  std::uint32_t job_generation_ = 0;
  std::vector<int> members_;    // their ids, by node
  std::vector<int> job_ranks_;  // by node
  std::vector<int> peers_;      // all other nodes
  long engines_ = 0;            // that have been opened
  long exchanges_ = 0;          // on Channel::setup
  std::string gathered_text_;   // a member, because the transport may still refer to it after a failure
  std::mutex mutex_;            // guards the replacement of `connections_` against interrupt()
  std::unique_ptr<Connections> connections_;
  std::optional<ProcessEngine> engine_;
};

// Calls `start` with a new backend, and again whenever it throws MembershipChanged.
void with_survivors(const JobGroup& group, double timeout_s,
                    const std::function<void(const std::shared_ptr<JobBackend>&)>& start);

}  // namespace tacit::tcp
