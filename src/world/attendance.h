// Simulated membership changes: nodes fail and rejoin at random, or as recorded in a run log.
#pragma once

#include <string>
#include <vector>

#include "base/args.h"
#include "base/key.h"
#include "world/world.h"

namespace tacit {

// The recorded start of a generation: its members by global rank, and the progress at which each was
// interrupted in the previous generation.
struct Turn {
  std::vector<int> members, joined;
  std::vector<long> places;
  long generation = 0;
};

// Per-step failure and rejoin probabilities, or a recorded sequence of generations to replay.
struct Churn {
  double losses = 0, joins = 0;
  int least = 1;  // quorum needed to continue
  Key key{0};
  std::vector<Turn> record;

  [[nodiscard]] bool any() const { return losses > 0 || !record.empty(); }
};
// Parses the spec arguments that control random membership changes.
Churn churn_of(Args& args, int nodes);

struct RecordedRun {
  int nodes = 0;
  std::vector<Turn> turns;
};
// Reads the generations from a run.jsonl. Throws Error if the file is not a run log.
RecordedRun read_turns(const std::string& file);

// Simulates membership changes during one generation. A node fails a few phases after its failure is sampled,
// and each other node detects the failure after a further random delay. The nodes are thus interrupted at
// different points, as on a real network.
class Attendance {
 public:
  // `members` lists the initial members in rank order. Generations are numbered from 1.
  Attendance(const Churn& churn, int nodes, const std::vector<int>& members, long generation);

  [[nodiscard]] bool may_change() const { return churn_.any(); }
  // Called by a node at the start of each step and at each point where it may wait, respectively.
  void begin_step(int rank);
  void attend(int rank, long place) const;
  // Advances a node's program by one phase. Returns false once the node is done.
  bool move(int rank, NodeProgram& program);
  // Replaces advance() when each node has its own thread. Returns true if this node fails now or is the first
  // to detect a joining node.
  bool ends(int rank);
  // Updates the state between two phases.
  void settle();
  // Returns true if a node has failed or is joining, in which case a missing peer is not an error.
  [[nodiscard]] bool changed() const { return changed_; }
  [[nodiscard]] bool follows_record() const { return turn_ != nullptr; }
  [[nodiscard]] bool stays(int rank) const { return !at(rank).gone; }
  // Returns the members of the next generation, including those that join.
  [[nodiscard]] Turn next() const;

 private:
  struct Node {
    long steps = 0;
    int goes_in = -1, hears_in = -1;  // in phases; -1 means never
    long cut_at = -1;                 // recorded progress at the interruption
    bool gone = false, left = false;
  };

  [[nodiscard]] const Node& at(int rank) const { return nodes_[static_cast<std::size_t>(rank)]; }
  Node& at(int rank) { return nodes_[static_cast<std::size_t>(rank)]; }
  void follow(const Turn& turn);

  const Churn& churn_;
  const Key key_;
  const std::vector<int> members_;
  const Turn* turn_ = nullptr;  // the next generation, when replaying
  const int all_;
  std::vector<int> coming_;
  std::vector<Node> nodes_;
  bool changed_ = false;
};

// Base class of backends that run all nodes in this process and simulate membership changes.
class LocalWorld : public World {
 public:
  LocalWorld(int nodes, Churn churn);
  int nodes() const final { return static_cast<int>(members_.size()); }
  std::vector<int> members() const final { return members_; }
  std::vector<int> newcomers() const final { return newcomers_; }
  long generation() const final { return generation_ + 1; }
  void run(const NodeFactory& make) final;

 private:
  // Runs one generation until all nodes finish or the membership changes. After a change, calls `leave` on
  // the programs of the surviving nodes.
  virtual void play(const NodeFactory& make, Attendance& attendance) = 0;
  void begin_anew();

  const int all_;
  const Churn churn_;
  std::vector<int> members_, newcomers_;
  long generation_ = 0;  // number of completed generations
};

}  // namespace tacit
