// A task wrapper for machines of unequal speed. Faster nodes process several batches per step.
#include <cmath>
#include <functional>
#include <numeric>
#include <vector>

#include "base/error.h"
#include "kernels/kernels.h"
#include "tasks/factories.h"
#include "tasks/task.h"

namespace tacit::task {
namespace {

// Returns the scratch offset of the gradient accumulator, which follows the wrapped task's own scratch
// memory.
std::size_t accumulator_offset(const Task& task) {
  return (task.scratch_bytes() + 63) / 64 * 64;
}

// Gives each node one shard per batch that it processes in a step. All nodes thus finish an epoch together,
// having seen the same data as one equal node per shard would.
class ShardedUnequal final : public ShardedTask {
 public:
  // `first` holds each node's first shard, followed by the total number of shards.
  ShardedUnequal(const Task& task, std::vector<int> first, Key run)
      : first_(std::move(first)),
        shards_(task.shard(first_.back(), run)),
        run_(run),
        accumulator_offset_(accumulator_offset(task)) {}

  double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                  const Workspace& workspace) const override {
    const auto run_batch = [&](int batch, Vec into, const GradientReadyCallback* on_ready) {
      const int shard = first_[batch_id.node] + batch;
      return shards_->gradient({shard, first_.back(), batch_id.step, run_.at(shard).at(batch_id.step)}, x,
                               into, {workspace.scratch, workspace.buffers, on_ready});
    };
    const int count = batches_per_step(batch_id.node);
    if (count == 1) return run_batch(0, gradient, workspace.on_gradient_ready);
    const Vec accumulator(reinterpret_cast<float*>(workspace.scratch.data() + accumulator_offset_),
                          gradient.size());
    double loss = run_batch(0, accumulator, nullptr);
    for (int batch = 1; batch + 1 < count; ++batch) {
      loss += run_batch(batch, gradient, nullptr);
      kernels::add_scaled(accumulator.data(), 1, gradient.data(), gradient.size());
    }
    // Convert each finished part of the last batch's gradient to the mean immediately, so that it can be sent
    // early.
    std::size_t first_final = gradient.size();
    const auto finish = [&](std::size_t first) {
      kernels::add_scaled(gradient.data() + first, 1, accumulator.data() + first, first_final - first);
      kernels::divide(gradient.data() + first, first_final - first, static_cast<float>(count));
      first_final = first;
      if (workspace.on_gradient_ready != nullptr) (*workspace.on_gradient_ready)(first);
    };
    const GradientReadyCallback on_ready = std::ref(finish);
    loss += run_batch(count - 1, gradient, &on_ready);
    if (first_final > 0) finish(0);
    return loss / count;
  }

  Score evaluate(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    return shards_->evaluate(x, part, parts, workspace);
  }
  ConstVec optimum() const override { return shards_->optimum(); }
  long batch_size() const override { return shards_->batch_size(); }
  int batches_per_step(int node) const override { return first_[node + 1] - first_[node]; }
  long steps_per_epoch() const override { return shards_->steps_per_epoch(); }

 private:
  const std::vector<int> first_;
  const std::unique_ptr<const ShardedTask> shards_;
  const Key run_;
  const std::size_t accumulator_offset_;
};

class Unequal final : public Task {
 public:
  Unequal(std::unique_ptr<Task> task, std::vector<int> batches)
      : task_(std::move(task)), batches_(std::move(batches)) {}

  std::unique_ptr<ShardedTask> shard(int nodes, Key key) const override {
    std::vector<int> all(nodes);
    std::iota(all.begin(), all.end(), 0);
    return shard_for_members(all, key);
  }
  std::unique_ptr<ShardedTask> shard_for_members(std::span<const int> members, Key key) const override {
    if (buffers().hidden_state_size > 0)
      fail("unequal: a recurrent model can process only one batch per step; try transformer");
    std::vector<int> first = {0};
    for (const int initial_rank : members)
      first.push_back(first.back() + (initial_rank < std::ssize(batches_) ? batches_[initial_rank] : 1));
    return std::make_unique<ShardedUnequal>(*task_, std::move(first), key);
  }
  std::size_t scratch_bytes() const override {
    return accumulator_offset(*task_) + layout().size() * sizeof(float);
  }

  Layout layout() const override { return task_->layout(); }
  void initialize(Key key, Vec x) const override { task_->initialize(key, x); }
  int repetitions() const override { return task_->repetitions(); }
  bool has_accuracy() const override { return task_->has_accuracy(); }
  bool has_perplexity() const override { return task_->has_perplexity(); }
  bool is_iid() const override { return task_->is_iid(); }
  bool reports_gradient_progress() const override { return task_->reports_gradient_progress(); }
  std::string warning() const override { return task_->warning(); }
  ModelBuffers buffers() const override { return task_->buffers(); }

 private:
  const std::unique_ptr<const Task> task_;
  const std::vector<int> batches_;  // indexed by initial rank
};

}  // namespace

std::unique_ptr<Task> make_unequal(Args& args) {
  const ParsedSpec task = args.policy("task", "mlp", "Task to wrap");
  if (task.name == args.owner())
    fail("unequal: the task cannot itself be unequal; put all batch counts in one list");
  std::vector<int> batches;
  for (const double count :
       args.number_list("batches", std::vector{2.0},
                        "Batches per step for each rank; unlisted ranks process one", between(1, 1000))) {
    if (count != std::floor(count))
      fail("unequal: batches must be integers, got {}; for a ratio of 1.5 to 1, write [3, 2]", count);
    batches.push_back(static_cast<int>(count));
  }
  return std::make_unique<Unequal>(tasks().make(task), std::move(batches));
}

}  // namespace tacit::task
