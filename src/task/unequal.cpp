// A task wrapper for machines of unequal speed. Faster nodes process several batches per step.
#include <cmath>
#include <functional>
#include <numeric>
#include <vector>

#include "base/error.h"
#include "math/kernels.h"
#include "task/task.h"

namespace tacit::task {
namespace {

// Returns the scratch offset of the gradient accumulator, which follows the wrapped task's own scratch
// memory.
std::size_t behind_scratch(const Task& task) {
  return (task.scratch() + 63) / 64 * 64;
}

// Gives each node one shard per batch that it processes in a step. All nodes thus finish an epoch together,
// having seen the same data as one equal node per shard would.
class UnequalWork final : public Work {
 public:
  // `first` holds each node's first shard, followed by the total number of shards.
  UnequalWork(const Task& task, std::vector<int> first, Key run)
      : first_(std::move(first)),
        shards_(task.on(first_.back(), run)),
        run_(run),
        used_(behind_scratch(task)) {}

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    const auto learn = [&](int batch, Vec into, const Complete* complete) {
      const int shard = first_[at.node] + batch;
      return shards_->gradient({shard, first_.back(), at.step, run_.at(shard).at(at.step)}, x, into,
                               {workspace.scratch, workspace.carried, complete});
    };
    const int count = batches(at.node);
    if (count == 1) return learn(0, gradient, workspace.complete);
    const Vec earlier(reinterpret_cast<float*>(workspace.scratch.data() + used_), gradient.size());
    double loss = learn(0, earlier, nullptr);
    for (int batch = 1; batch + 1 < count; ++batch) {
      loss += learn(batch, gradient, nullptr);
      kernels::add(earlier.data(), gradient.data(), gradient.size());
    }
    // Convert each finished part of the last batch's gradient to the mean immediately, so that it can be sent
    // early.
    std::size_t open = gradient.size();
    const auto finish = [&](std::size_t first) {
      kernels::add(gradient.data() + first, earlier.data() + first, open - first);
      kernels::divide(gradient.data() + first, open - first, static_cast<float>(count));
      open = first;
      if (workspace.complete != nullptr) (*workspace.complete)(first);
    };
    const Complete complete = std::ref(finish);
    loss += learn(count - 1, gradient, &complete);
    if (open > 0) finish(0);
    return loss / count;
  }

  Score score(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    return shards_->score(x, part, parts, workspace);
  }
  ConstVec optimum() const override { return shards_->optimum(); }
  long batch_size() const override { return shards_->batch_size(); }
  int batches(int node) const override { return first_[node + 1] - first_[node]; }
  long steps_per_epoch() const override { return shards_->steps_per_epoch(); }

 private:
  const std::vector<int> first_;
  const std::unique_ptr<const Work> shards_;
  const Key run_;
  const std::size_t used_;
};

class Unequal final : public Task {
 public:
  Unequal(std::unique_ptr<Task> task, std::vector<int> batches)
      : task_(std::move(task)), batches_(std::move(batches)) {}

  std::unique_ptr<Work> on(int nodes, Key key) const override {
    std::vector<int> all(nodes);
    std::iota(all.begin(), all.end(), 0);
    return on_members(all, key);
  }
  std::unique_ptr<Work> on_members(std::span<const int> members, Key key) const override {
    if (carried().memory > 0)
      fail(
          "unequal: a recurrent model can process only one batch per step; try transformer");
    std::vector<int> first = {0};
    for (const int number : members)
      first.push_back(first.back() + (number < std::ssize(batches_) ? batches_[number] : 1));
    return std::make_unique<UnequalWork>(*task_, std::move(first), key);
  }
  std::size_t scratch() const override { return behind_scratch(*task_) + layout().size() * sizeof(float); }

  Layout layout() const override { return task_->layout(); }
  void start(Key key, Vec x) const override { task_->start(key, x); }
  int copies() const override { return task_->copies(); }
  bool has_accuracy() const override { return task_->has_accuracy(); }
  bool reads_text() const override { return task_->reads_text(); }
  bool alike() const override { return task_->alike(); }
  bool tells_gradients() const override { return task_->tells_gradients(); }
  std::string warns() const override { return task_->warns(); }
  Carried carried() const override { return task_->carried(); }

 private:
  const std::unique_ptr<const Task> task_;
  const std::vector<int> batches_;  // indexed by initial rank
};

}  // namespace

std::unique_ptr<Task> make_unequal(Args& args) {
  const Spelled task = args.policy("task", "mlp", "Task to wrap");
  if (task.name == args.owner()) fail("unequal: the task cannot itself be unequal; put all batch counts in one list");
  std::vector<int> batches;
  for (const double count : args.numbers("batches", std::vector{2.0},
                                         "Batches per step for each rank; unlisted ranks process one", between(1, 1000))) {
    if (count != std::floor(count))
      fail("unequal: batches must be integers, got {}; for a ratio of 1.5 to 1, write [3, 2]", count);
    batches.push_back(static_cast<int>(count));
  }
  return std::make_unique<Unequal>(tasks().make(task), std::move(batches));
}

}  // namespace tacit::task
