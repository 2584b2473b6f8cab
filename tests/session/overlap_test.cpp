// Tests sending gradient buckets while the backward pass is still running.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <limits>

#include "optimizers/optimizers.h"
#include "runner/adjust.h"
#include "runner/run.h"
#include "simulator/backends.h"
#include "tcp_ranks.h"

namespace tacit::early_test {
namespace {

using testing::Each;

constexpr std::size_t part = 50;  // elements reported per callback

// Reports its gradient from back to front, and injects one non-finite value.
class ReportingTask final : public ShardedTask {
 public:
  explicit ReportingTask(const ShardedTask& work) : work_(work) {}

  double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                  const Workspace& workspace) const override {
    const double loss = work_.gradient(batch_id, x, gradient, workspace);
    if (batch_id.node == 1 && batch_id.step == 7) gradient[930] = std::numeric_limits<float>::infinity();
    for (std::size_t first = gradient.size(); first > 0 && workspace.on_gradient_ready != nullptr;) {
      first -= part;
      (*workspace.on_gradient_ready)(first);
      ++num_reports_;
    }
    return loss;
  }
  Score evaluate(ConstVec x, int which, int parts, const Workspace& workspace) const override {
    return work_.evaluate(x, which, parts, workspace);
  }
  ConstVec optimum() const override { return work_.optimum(); }
  [[nodiscard]] long num_reports() const { return num_reports_; }

 private:
  const ShardedTask& work_;
  mutable long num_reports_ = 0;
};

struct Outcome {
  LogRecord last;
  long num_reports;
};

Outcome run_on(Backend& backend, const std::string& gradients) {
  const auto task = tasks().make("quadratic(dim=1000, noise=0.3)");
  const auto work = task->shard(backend.nodes(), Key(3));
  const ReportingTask reporting(*work);
  const MethodConfig method = make_method(recipe_with({{"gradients", gradients}, {"inner", "sgd(lr=0.2)"}}));
  tacit::TaskRun run(method, *task, reporting, backend);
  run.options.steps = 20;
  const LogRecord last = run.train(std::span<Sink* const>(), StopFlag()).last;
  return {last, reporting.num_reports()};
}

TEST(OverlappedGradients, MatchNonOverlappedResultBitwise) {
  for (const std::string gradients :
       {"dense(bucket=0.0008)", "bf16(bucket=0.0008)", "dense(bucket=0.0011)"}) {
    const auto simulator = backends().make("sim(nodes=3)");
    const Outcome expected = run_on(*simulator, gradients);
    EXPECT_EQ(expected.num_reports, 0);
    EXPECT_EQ(expected.last.dropped, 3) << "every node skips a step that one node cannot encode";
    const tcp::test::Ranks ranks(3);
    EXPECT_THAT(ranks.run([&](Backend& backend) {
      const Outcome outcome = run_on(backend, gradients);
      EXPECT_EQ(outcome.num_reports, 20 * 1000 / part);
      EXPECT_EQ(outcome.last.error, expected.last.error) << gradients;
      EXPECT_EQ(outcome.last.loss, expected.last.loss);
      EXPECT_EQ(outcome.last.dropped, 3);
    }),
                Each(""));
  }
}

}  // namespace
}  // namespace tacit::early_test
