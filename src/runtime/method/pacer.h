#pragma once

#include <memory>

#include "base/archive.h"

namespace tacit {

struct NodeContext;
struct Votes;

// The policy that implements a method's Pacing: how a node counts its work, and what that weighs in a round.
class Pacer {
 public:
  virtual ~Pacer() = default;

  // Count a step that has begun, and the optimizer update in it.
  virtual void count_step() {}
  virtual void count_update() {}
  // Sets the sum of all nodes' batch sizes, after a membership change.
  virtual void set_job_batch_size(double /*samples*/) {}
  // Returns the node's weight in the next average.
  [[nodiscard]] virtual double weight() const = 0;
  // Returns whether an average in which no node has any weight is skipped.
  [[nodiscard]] virtual bool skips_empty_round(const Votes& totals) const = 0;
  // Returns whether the model keeps training while the node waits for the network.
  [[nodiscard]] virtual bool trains_during_waits() const { return false; }
  // Serialize and drop the unsent work that outlasts a membership change.
  virtual void serialize(Archive& /*archive*/) {}
  virtual void drop_work() {}
};

// `node` must outlive the result.
std::unique_ptr<Pacer> make_pacer(NodeContext& node);

}  // namespace tacit
