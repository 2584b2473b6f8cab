#include "tasks/task.h"

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <cstdio>
#include <fstream>
#include <limits>
#include <map>
#include <thread>

#include "allocations.h"
#include "temp_directory.h"

namespace tacit::task_laws {
namespace {

constexpr int nodes = 3;
const Key run{7};

// A small instance of each task, with its workspace. Tasks not listed here use their defaults.
class Tasks : public testing::TestWithParam<std::string> {
 protected:
  static std::string small_spec(const std::string& name) {
    if (name == "libsvm") return "libsvm(path=\"" + file() + "\", l2=0.1, batch=5)";
    static const std::map<std::string, std::string> specs = {
        {"mlp", "mlp(hidden=7, samples=50, eval_samples=70, batch=9, features=5, classes=3)"},
        {"logistic", "logistic(dim=19, samples=40, batch=3, trials=4)"},
        {"quadratic", "quadratic(dim=37)"},
        {"unequal", "unequal(mlp(hidden=7, samples=50, batch=9, features=5, classes=3), batches=[1, 2, 3])"},
        {"fnn3", "fnn3(data=synthetic(size=6, samples=60, eval_samples=40), width=9, batch=8)"},
        {"cnn", "cnn(data=synthetic(size=8, samples=60, eval_samples=40), width=3, batch=8, grad_accum=2)"},
        {"convnet", "convnet(data=synthetic(size=16, samples=60, eval_samples=40), width=2, batch=8)"},
        {"resnet20",
         "resnet20(data=synthetic(size=8, samples=60, eval_samples=40), width=2, batch=8, augment=true)"},
        {"vgg16", "vgg16(data=synthetic(size=32, samples=20, eval_samples=9), width=2, batch=4)"},
        {"lstm",
         "lstm(data=synthetic(vocab_size=7, length=900), hidden=5, embedding=4, length=6, batch=4, "
         "dropout=0.2)"},
        {"transformer",
         "transformer(data=synthetic(vocab_size=7, length=900), width=8, heads=2, context=6, batch=4)"},
        {"bert", "bert(data=synthetic(vocab_size=7, length=900), width=8, heads=2, context=6, batch=4)"},
    };
    const auto found = specs.find(name);
    return found == specs.end() ? name : found->second;
  }

  // LibTorch models allocate, and their gradients are tested against PyTorch separately.
  bool uses_libtorch() const { return small_spec(GetParam()).find("synthetic(") != std::string::npos; }
  // Finite differences are unreliable across the kinks of ReLU.
  bool has_kinks() const {
    return uses_libtorch() && task->buffers().hidden_state_size == 0 && GetParam() != "transformer" &&
           GetParam() != "bert";
  }

  static std::string file() {
    static const TempDirectory directory;
    const std::string path = (directory.path() / "data.svm").string();
    std::ofstream out(path);
    for (int i = 0; i < 20; ++i) {
      out << (i % 3 == 0 ? "+1 " : "-1 ") << 1 + i % 4 << ":0.5 " << 6 + i % 3 << ":" << i * 0.1 << '\n';
    }
    return path;
  }

  void SetUp() override {
    if (uses_libtorch() && !has_model_library()) GTEST_SKIP() << model_library();
    sharded = task->shard(nodes, run);
    size = task->layout().size();
    memory.resize(task->scratch_bytes() + 64);
    model_buffers = task->buffers().initial_values();
    workspace = {memory, model_buffers};
  }

  std::unique_ptr<Task> task = tasks().make(small_spec(GetParam()));
  std::unique_ptr<ShardedTask> sharded;
  std::size_t size = 0;
  std::vector<std::byte> memory;
  std::vector<float> model_buffers;
  Workspace workspace;

  static BatchId place(int node, long step) {
    return {node, nodes, step, run.at(static_cast<std::uint64_t>(node)).at(static_cast<std::uint64_t>(step))};
  }

  std::vector<float> model(std::uint64_t seed) const {
    std::vector<float> x(size);
    task->initialize(run, x);
    for (std::size_t j = 0; j < size; ++j) x[j] += static_cast<float>(0.3 * Key(seed).normal(j));
    return x;
  }

  struct LossAndGradient {
    double loss;
    std::vector<float> gradient;

    bool operator==(const LossAndGradient& other) const {
      if (loss != other.loss || gradient.size() != other.gradient.size()) return false;
      for (std::size_t j = 0; j < gradient.size(); ++j) {
        if (std::bit_cast<unsigned>(gradient[j]) != std::bit_cast<unsigned>(other.gradient[j])) return false;
      }
      return true;
    }
  };

  LossAndGradient evaluate(const BatchId& at, ConstVec x) const {
    LossAndGradient result{0, std::vector<float>(size, std::numeric_limits<float>::quiet_NaN())};
    std::vector<std::byte> own(memory.size());
    std::vector<float> initial_buffers = task->buffers().initial_values();
    result.loss = sharded->gradient(at, x, result.gradient, {own, initial_buffers});
    return result;
  }
};

TEST_P(Tasks, GradientMatchesFiniteDifferences) {
  if (has_kinks()) GTEST_SKIP();
  for (int node = 0; node < nodes; ++node) {
    const BatchId at = place(node, 3);
    const std::vector<float> x = model(1);
    const LossAndGradient here = evaluate(at, x);
    std::vector<float> up = x;
    std::vector<float> down = x;
    double expected = 0;
    double scale = 0;
    for (std::size_t j = 0; j < size; ++j) {
      const auto step = static_cast<float>(1e-3 * Key(2).normal(j));
      up[j] += step;
      down[j] -= step;
      expected += static_cast<double>(here.gradient[j]) * (up[j] - down[j]);
      scale += std::pow(static_cast<double>(here.gradient[j]) * (up[j] - down[j]), 2);
    }
    const double measured = (evaluate(at, up).loss - evaluate(at, down).loss) * task->repetitions();
    EXPECT_NEAR(measured, expected, 0.01 * std::sqrt(scale) + 2e-6 * task->repetitions()) << "node " << node;
  }
}

TEST_P(Tasks, BatchIsPureFunctionOfNodeAndStep) {
  const std::vector<float> x = model(1);
  std::vector<LossAndGradient> first;
  for (long step = 0; step < 12; ++step) first.push_back(evaluate(place(1, step), x));
  for (long step = 11; step >= 0; --step) {
    EXPECT_TRUE(evaluate(place(1, step), x) == first[static_cast<std::size_t>(step)]) << "step " << step;
  }
  sharded = task->shard(nodes, run);
  EXPECT_TRUE(evaluate(place(1, 5), x) == first[5]) << "after rebuilding the task";
}

TEST_P(Tasks, AreDeterministicUnderConcurrentCalls) {
  const std::vector<float> x = model(1);
  constexpr int steps = 40;
  std::vector<LossAndGradient> sequential(steps);
  for (int step = 0; step < steps; ++step)
    sequential[static_cast<std::size_t>(step)] = evaluate(place(step % nodes, step), x);
  std::vector<char> same(2, 1);
  const auto worker = [&](std::size_t which) {
    for (int k = 0; k < steps; ++k) {
      const int step = which == 0 ? k : steps - 1 - k;
      if (!(evaluate(place(step % nodes, step), x) == sequential[static_cast<std::size_t>(step)]))
        same[which] = 0;
    }
  };
  std::thread other(worker, 1);
  worker(0);
  other.join();
  EXPECT_TRUE(same[0] && same[1]);
}

TEST_P(Tasks, ShardedEvaluationMatchesFullEvaluation) {
  const std::vector<float> x = model(1);
  const Score whole = sharded->evaluate(x, 0, 1, workspace);
  EXPECT_GT(whole.count, 0);
  EXPECT_LE(whole.correct, whole.count);
  EXPECT_TRUE(task->has_accuracy() || whole.correct == 0);
  for (const int parts : {2, nodes, 7, 200}) {
    Score sum;
    for (int part = 0; part < parts; ++part) {
      const Score own = sharded->evaluate(x, part, parts, workspace);
      sum.loss += own.loss;
      sum.correct += own.correct;
      sum.count += own.count;
    }
    EXPECT_NEAR(sum.loss, whole.loss, 1e-6 * std::abs(whole.loss));
    EXPECT_EQ(sum.correct, whole.correct);
    EXPECT_EQ(sum.count, whole.count);
  }
}

TEST_P(Tasks, DoNotAllocateInStep) {
  if (uses_libtorch()) GTEST_SKIP();
  const std::vector<float> x = model(1);
  std::vector<float> gradient(size);
  sharded->gradient(place(0, 0), x, gradient, workspace);
  const std::size_t before = test::allocations();
  for (long step = 0; step < 20; ++step) sharded->gradient(place(2, step), x, gradient, workspace);
  std::ignore = sharded->evaluate(x, 0, nodes, workspace);
  EXPECT_EQ(test::allocations(), before);
}

TEST_P(Tasks, PropagateNan) {
  std::vector<float> x = model(1);
  x[0] = std::numeric_limits<float>::quiet_NaN();
  bool seen = false;
  for (long step = 0; step < 10; ++step) {
    const LossAndGradient broken = evaluate(place(0, step), x);
    bool finite = true;
    for (const float g : broken.gradient) finite = finite && std::isfinite(g);
    EXPECT_EQ(std::isfinite(broken.loss), finite) << "step " << step;
    seen = seen || !finite;
  }
  EXPECT_TRUE(seen);
}

TEST_P(Tasks, HaveDeterministicInitializationAndConsistentShapes) {
  std::vector<float> a(size, 1);
  std::vector<float> b(size, 2);
  task->initialize(run, a);
  task->initialize(run, b);
  EXPECT_EQ(a, b);
  EXPECT_EQ(size % static_cast<std::size_t>(task->repetitions()), 0U);
  EXPECT_TRUE(sharded->optimum().empty() || sharded->optimum().size() == size);
  EXPECT_GE(sharded->steps_per_epoch(), 0);
}

INSTANTIATE_TEST_SUITE_P(Registry, Tasks, testing::ValuesIn(tasks().names()),
                         [](const auto& param_info) { return param_info.param; });

}  // namespace
}  // namespace tacit::task_laws
