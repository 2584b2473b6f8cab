// Simulated membership changes: nodes fail and rejoin at random, or as recorded in a run log.
#pragma once

#include <atomic>
#include <optional>
#include <string>
#include <vector>

#include "backends/backend.h"
#include "base/args.h"
#include "base/key.h"

namespace tacit {

// The recorded start of a generation: its members by global rank, and the progress at which each was
// interrupted in the previous generation.
struct GenerationRecord {
  std::vector<int> members, joined;
  std::vector<long> progress;
  long generation = 0;
};

// Per-step failure and rejoin probabilities, or a recorded sequence of generations to replay.
struct ChurnConfig {
  double failure_prob = 0, rejoin_prob = 0;
  double resync_failure_prob = 0;  // of a node, in the first phases after each membership change
  int min_ranks = 1;               // quorum needed to continue
  Key key{0};
  std::vector<GenerationRecord> replay;
};
// Parses the spec arguments that control random membership changes.
ChurnConfig parse_churn_config(Args& args, int nodes);

struct RecordedRun {
  int nodes = 0;
  std::vector<GenerationRecord> generations;
};
// Reads the generations from a run.jsonl. Throws RuntimeError if the file is not a run log.
RecordedRun read_recorded_run(const std::string& file);

// Simulates membership changes during one generation. A node fails a few phases after its failure is sampled,
// and each other node detects the failure after a further random delay. The nodes are thus interrupted at
// different points, as on a real network.
class ChurnSimulator {
 public:
  // `members` lists the initial members in rank order. Generations are numbered from 1.
  ChurnSimulator(const ChurnConfig& churn, int nodes, const std::vector<int>& members, long generation);

  [[nodiscard]] bool may_change() const {
    return churn_.failure_prob > 0 || !churn_.replay.empty() || has_departure_;
  }
  // Samples the failures and rejoins of a step.
  void begin_step(int rank);
  void leave() { has_departure_ = true; }
  // Throws MembershipChanged if the node detects the change now. Called wherever it may wait.
  void check_interrupted(int rank, long progress) const;
  // Advances a node's program by one phase. Returns false once the node is done.
  bool advance(int rank, NodeProgram& program);
  // Replaces advance() when each node has its own thread. Returns true if this node fails now or is the first
  // to detect a joining node.
  bool should_stop(int rank);
  // Updates the state between two phases.
  void end_phase();
  // Returns true if a node has failed or is joining, in which case a missing peer is not an error.
  [[nodiscard]] bool changed() const { return changed_; }
  [[nodiscard]] bool is_replay() const { return record_ != nullptr; }
  // Saves the state of the surviving nodes if the membership has changed. `programs` is indexed by rank.
  void save_survivors(const std::vector<std::unique_ptr<NodeProgram>>& programs) const;
  // Returns the members of the next generation, including those that join.
  [[nodiscard]] GenerationRecord next_generation() const;

 private:
  struct SimulatedMember {
    long steps = 0;
    int fails_in = -1, detects_in = -1;  // in phases; -1 means never
    long interrupted_at = -1;            // recorded progress at the interruption
    bool failed = false, interrupted = false;
  };

  [[nodiscard]] bool admits_nodes() const { return !joining_.empty(); }
  [[nodiscard]] const SimulatedMember& at(int rank) const { return nodes_[static_cast<std::size_t>(rank)]; }
  SimulatedMember& at(int rank) { return nodes_[static_cast<std::size_t>(rank)]; }

  const ChurnConfig& churn_;
  const Key key_;
  const std::vector<int> members_;
  const GenerationRecord* record_ = nullptr;  // the next generation, when replaying
  const int total_nodes_;
  std::vector<int> joining_;
  std::vector<SimulatedMember> nodes_;
  bool changed_ = false;
  std::atomic<bool> has_departure_ = false;  // a node that finishes now has left the job
};

// Base class of backends that run all nodes in this process and simulate membership changes.
class LocalBackend : public Backend {
 public:
  LocalBackend(int nodes, ChurnConfig churn);
  int nodes() const final { return static_cast<int>(members_.size()); }
  std::vector<int> members() const final { return members_; }
  std::vector<int> joined_members() const final { return joined_; }
  long generation() const final { return generation_; }
  void run(const NodeFactory& make) final;
  void leave() final { simulator_->leave(); }

 private:
  // Runs one generation until all nodes finish or the membership changes, then calls save_survivors().
  virtual void run_generation(const NodeFactory& make, ChurnSimulator& simulator) = 0;
  void reset();

  const int total_nodes_;
  const ChurnConfig churn_;
  std::vector<int> members_, joined_;
  long generation_ = 1;
  std::optional<ChurnSimulator> simulator_;  // of the latest generation
};

}  // namespace tacit
