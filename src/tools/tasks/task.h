// Training problems. A task is stateless and shared by all nodes and threads.
#pragma once

#include <algorithm>
#include <memory>
#include <span>
#include <string>

#include "base/key.h"
#include "base/registry.h"
#include "kernels/buffer.h"
#include "method/method.h"
#include "models/model.h"

namespace tacit {

// Identifies a batch. The batch's contents are a pure function of these fields.
struct BatchId {
  int node = 0;
  int nodes = 1;
  long step = 0;
  Key key{0};  // the run's key, derived for this node and step
};

// The memory that a ShardedTask uses in addition to the parameters and gradient.
struct Workspace {
  // Per thread. Initially zero, then left as the previous call for any node wrote it. Suitable for hints, not
  // for state.
  std::span<std::byte> scratch;
  Vec buffers = {};  // the node's model buffers, preserved between batches
  const GradientReadyCallback* on_gradient_ready = nullptr;  // called by tasks that report gradient progress
};

// A task's data, sharded for a fixed number of nodes. All methods are const and thread-safe.
class ShardedTask {
 public:
  virtual ~ShardedTask() = default;
  // Writes the batch's gradient at x and returns its loss.
  virtual double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                          const Workspace& workspace) const = 0;
  // Returns false once the node is out of data. It then participates with weight zero until all nodes finish.
  [[nodiscard]] virtual bool has_data(int /*node*/, long /*step*/) const { return true; }
  // Evaluates x on slice `part` of `parts` of the evaluation set. The running statistics in `workspace` are
  // the average over nodes.
  [[nodiscard]] virtual Score evaluate(ConstVec x, int part, int parts, const Workspace& workspace) const = 0;
  // Returns the exact minimizer, laid out like x, or an empty span if it is unknown.
  [[nodiscard]] virtual ConstVec optimum() const { return {}; }
  // Returns the samples (tokens for text) per batch, or 0 if unknown.
  [[nodiscard]] virtual long batch_size() const { return 0; }
  // Returns the number of batches that the node processes per step.
  [[nodiscard]] virtual int batches_per_step(int /*node*/) const { return 1; }
  // Returns 0 if the task has no epochs.
  [[nodiscard]] virtual long steps_per_epoch() const { return 0; }
};

class Task {
 public:
  virtual ~Task() = default;
  [[nodiscard]] virtual Layout layout() const = 0;
  // Writes the initial parameters, which are the same on every node.
  virtual void initialize(Key /*key*/, Vec x) const { std::ranges::fill(x, 0.0F); }
  // Generates or loads the data and shards it across `nodes` nodes. Throws RuntimeError for unusable data.
  [[nodiscard]] virtual std::unique_ptr<ShardedTask> shard(int nodes, Key key) const = 0;
  // Like shard(), after a membership change. `members` lists each current member's initial rank, in rank
  // order.
  [[nodiscard]] virtual std::unique_ptr<ShardedTask> shard_for_members(std::span<const int> members,
                                                                       Key key) const {
    return shard(static_cast<int>(members.size()), key);
  }
  // Returns the number of independent repetitions concatenated in the parameter vector. All have the same
  // length.
  [[nodiscard]] virtual int repetitions() const { return 1; }
  [[nodiscard]] virtual bool has_accuracy() const { return false; }
  // Returns whether the loss is a next-token cross-entropy, whose exponential is a perplexity.
  [[nodiscard]] virtual bool has_perplexity() const { return false; }
  // Returns whether all nodes sample from the same distribution.
  [[nodiscard]] virtual bool is_iid() const { return true; }
  // Returns whether gradient() reports finished parts of the gradient during the backward pass.
  [[nodiscard]] virtual bool reports_gradient_progress() const { return false; }
  // Returns a warning about running the task on this machine, or an empty string.
  [[nodiscard]] virtual std::string warning() const { return {}; }
  // Returns the layout of each node's non-trainable state.
  [[nodiscard]] virtual ModelBuffers buffers() const { return {}; }
  // Returns the scratch memory that gradient() and evaluate() need.
  [[nodiscard]] virtual std::size_t scratch_bytes() const { return 0; }

  [[nodiscard]] TaskTraits traits() const { return {layout(), repetitions(), is_iid()}; }
};

const Registry<Task>& tasks();

}  // namespace tacit
