#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>

#include "harness.h"
#include "models/model.h"
#include "paths.h"
#include "process.h"
#include "temp_directory.h"

namespace tacit::networks_test {
namespace {

constexpr std::size_t batch = 4;

// The same pseudorandom sequence as in tests/golden/networks.py.
std::vector<double> pseudorandom(std::size_t first, std::size_t count) {
  std::vector<double> values(count);
  for (std::size_t i = 0; i < count; ++i) {
    const double wave = std::sin(static_cast<double>(first + i + 1) * 12.9898) * 43758.5453;
    values[i] = 2 * (wave - std::floor(wave)) - 1;
  }
  return values;
}

// Returns PyTorch's reference results by model name.
const std::map<std::string, nlohmann::json>& golden() {
  static const auto read = [] {
    std::ifstream file(test::source_path("/tests/golden/networks.json"));
    std::map<std::string, nlohmann::json> all;
    for (const auto& entry : nlohmann::json::parse(file)) all[entry.at("kind")] = entry;
    return all;
  }();
  return read;
}

std::vector<std::string> kinds() {
  std::vector<std::string> names;
  for (const auto& [name, reference] : golden()) names.push_back(name);
  return names;
}

Architecture architecture_of(const nlohmann::json& reference) {
  Architecture architecture;
  architecture.kind = reference.at("kind");
  const auto read = [&](const char* name, std::size_t& into) { into = reference.value(name, into); };
  read("channels", architecture.channels);
  read("height", architecture.height);
  read("width", architecture.width);
  read("classes", architecture.classes);
  read("layers", architecture.layers);
  read("hidden", architecture.hidden);
  read("embedding", architecture.embedding);
  read("heads", architecture.heads);
  read("length", architecture.length);
  architecture.batch = batch;
  return architecture;
}

// Holds a node's memory, initialized with the same inputs as the PyTorch reference.
class TorchModels : public testing::TestWithParam<std::string> {
 protected:
  void SetUp() override {
    if (!has_model_library()) GTEST_SKIP() << model_library();
    model = make_model(architecture);
    x.resize(model->layout().size());
    gradient.resize(x.size());
    buffers = model->buffers().initial_values();
    const std::vector<double> values = pseudorandom(0, x.size());
    for (const TensorInfo& part : model->layout().tensors) {
      for (std::size_t i = part.offset; i < part.offset + part.size(); ++i) {
        const double scale = 1 / std::sqrt(static_cast<double>(part.cols));
        x[i] = static_cast<float>(part.shape.size() > 1 ? scale * values[i] : 1 + 0.1 * values[i]);
      }
    }
  }

  void make_batch(std::size_t step) {
    if (architecture.length > 1) return make_text_batch(step);
    const std::vector<double> values =
        pseudorandom(step * 100000, batch * architecture.channels * architecture.height * architecture.width);
    pixels.assign(values.begin(), values.end());
    labels.clear();
    for (std::size_t i = 0; i < batch; ++i) {
      labels.push_back(static_cast<std::int64_t>((7 * i + step) % architecture.classes));
    }
  }

  void make_text_batch(std::size_t step) {
    tokens.clear();
    for (const double value : pseudorandom(step * 1000, batch * architecture.length + 1)) {
      tokens.push_back(
          static_cast<std::int64_t>((value + 1) / 2 * static_cast<double>(architecture.classes)));
    }
    labels.assign(tokens.begin() + 1, tokens.end());
    tokens.pop_back();
    const auto mask_token = static_cast<std::int64_t>(architecture.classes);
    for (std::size_t i = 0; architecture.is_masked() && i < tokens.size(); ++i)
      labels[i] = i % 3 == 0 ? std::exchange(tokens[i], mask_token) : Examples::no_label;
  }

  double forward_backward() {
    std::fill(gradient.begin(), gradient.end(), 0.0F);
    return model->forward_backward({batch, pixels, tokens, labels}, {x, gradient, buffers}, 1, Key(0));
  }

  const nlohmann::json& reference = golden().at(GetParam());
  Architecture architecture = architecture_of(reference);
  std::unique_ptr<Model> model;
  std::vector<float> x, gradient, buffers, pixels;
  std::vector<std::int64_t> tokens, labels;
};

TEST_P(TorchModels, GradientsMatchPyTorch) {
  make_batch(0);
  forward_backward();
  const auto& parts = model->layout().tensors;
  ASSERT_EQ(parts.size(), reference.at("names").size());
  for (std::size_t p = 0; p < parts.size(); ++p) {
    EXPECT_EQ(parts[p].name, reference.at("names")[p].get<std::string>());
    double squares = 0;
    for (std::size_t i = parts[p].offset; i < parts[p].offset + parts[p].size(); ++i) {
      squares += static_cast<double>(gradient[i]) * gradient[i];
    }
    constexpr double rounding = 1e-6;
    const double norm = reference.at("gradient")[p][0], tolerance = 1e-4 * norm + rounding;
    // The gradient of a bias that a normalization cancels is exactly zero. Its reference is a rounding error.
    const double last = norm < rounding ? 0 : reference.at("gradient")[p][1].get<double>();
    EXPECT_NEAR(std::sqrt(squares), norm, tolerance) << parts[p].name;
    EXPECT_NEAR(gradient[parts[p].offset + parts[p].size() - 1], last, tolerance) << parts[p].name;
  }
}

TEST_P(TorchModels, LossCurveMatchesPyTorch) {
  std::size_t step = 0;
  for (const double expected : reference.at("losses")) {
    make_batch(step++);
    EXPECT_NEAR(forward_backward(), expected, 1e-4 * expected) << "step " << step;
    for (std::size_t i = 0; i < x.size(); ++i) x[i] -= 0.05F * gradient[i];
  }
}

TEST_P(TorchModels, AccumulateIntoGradient) {
  make_batch(1);
  const std::vector<float> before = buffers;
  forward_backward();
  const std::vector<float> once = gradient;
  buffers = before;
  model->forward_backward({batch, pixels, tokens, labels}, {x, gradient, buffers}, 0.5, Key(0));
  double off = 0, size = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    off += std::abs(gradient[i] - 1.5 * once[i]);
    size += std::abs(once[i]);
  }
  EXPECT_LT(off, 1e-5 * size);
}

INSTANTIATE_TEST_SUITE_P(Golden, TorchModels, testing::ValuesIn(kinds()),
                         [](const auto& instance) { return instance.param; });

// Recurrent state and running statistics belong to the node, whichever thread runs it, and survive a
// checkpoint.
TEST(ModelTasks, AreDeterministicAcrossBackendsAndResume) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  for (const std::string task :
       {"resnet20(data=synthetic(size=8, samples=90, eval_samples=20), width=2, batch=4, augment=true)",
        "lstm(data=synthetic(vocab_size=9, length=2000), hidden=6, embedding=5, length=5, batch=4, "
        "dropout=0.2)"}) {
    const std::string recipe = "topology = \"one_peer\"\nschedule = \"every(5)\"";
    const test::RunResult uninterrupted = test::run_case({recipe, task, "sim(nodes=3)", 17, 5});
    EXPECT_EQ(test::parameter_bits(test::run_case({recipe, task, "sim(nodes=3, threads=2)", 17, 5})),
              test::parameter_bits(uninterrupted));
    const TempDirectory folder;
    test::RunCase saving{recipe, task, "threads(nodes=3)", 17, 5, folder.path()};
    saving.save_every = 7;
    EXPECT_EQ(test::parameter_bits(test::run_case(saving)), test::parameter_bits(uninterrupted)) << task;
    const test::RunResult resumed = test::run_case({recipe, task, "sim(nodes=3)", 17, 5, "", folder.path()});
    EXPECT_EQ(test::parameter_bits(resumed), test::parameter_bits(uninterrupted)) << task;
    EXPECT_EQ(resumed.summary.last.loss, uninterrupted.summary.last.loss) << task;
  }
}

// Returns the score of a task's initial model.
Score initial_score(const std::string& spec) {
  const auto task = tasks().make(spec);
  std::vector<float> x(task->layout().size()), buffers = task->buffers().initial_values();
  std::vector<std::byte> scratch(task->scratch_bytes());
  task->initialize(Key(0), x);
  return task->shard(1, Key(0))->evaluate(x, 0, 1, {scratch, buffers});
}

TEST(ModelTasks, EvaluateOnHeldOutTrainingDataIfRequested) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const std::string images =
      "fnn3(data=synthetic(size=6, samples=80, eval_samples=7), batch=10, validation=0.25)";
  EXPECT_EQ(initial_score(images).count, 20);
  EXPECT_EQ(tasks().make(images)->shard(1, Key(0))->steps_per_epoch(), 6);
  EXPECT_EQ(initial_score("lstm(data=synthetic(length=1000), batch=1, validation=0.25)").count, 249);
}

TEST(ModelTasks, TrainOnASubsetIfRequested) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const std::string images =
      "fnn3(data=synthetic(size=6, samples=80, eval_samples=7), batch=10, train_samples=30)";
  EXPECT_EQ(tasks().make(images)->shard(1, Key(0))->steps_per_epoch(), 3);
  EXPECT_EQ(initial_score(images).count, 7);
}

// A batch is a whole shard, so each step is an epoch.
TEST(ModelTasks, ReshufflingChangesTheShardsButNotTheirUnion) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const auto task =
      tasks().make("fnn3(data=synthetic(size=6, samples=20), batch=10, partition=iid(reshuffle=true))");
  std::vector<float> x(task->layout().size()), gradient(x.size());
  std::vector<std::byte> scratch(task->scratch_bytes());
  task->initialize(Key(0), x);
  const auto shards = task->shard(2, Key(0));
  const auto loss = [&](int node, long step) {
    return shards->gradient({node, 2, step, Key(0)}, x, gradient, {scratch, {}});
  };
  EXPECT_GT(std::abs(loss(0, 0) - loss(0, 1)), 1e-4);
  EXPECT_NEAR(loss(0, 0) + loss(1, 0), loss(0, 1) + loss(1, 1), 1e-5);
}

TEST(ModelTasks, BertPredictsOnlyTheMaskedTokens) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const Score score = initial_score("bert(data=synthetic(vocab_size=50, length=2010), context=20, batch=1)");
  EXPECT_EQ(score.count, 30);  // of the 200 held-out tokens that have a successor
  EXPECT_NEAR(score.loss / score.count, std::log(50), 0.5);
}

// Tests the step time that the sim backend charges.
class StepTimes : public testing::Test {
 protected:
  void SetUp() override {
    if (!has_model_library()) GTEST_SKIP() << model_library();
  }
  nlohmann::json run_json(std::vector<std::string> args, const std::string& task = model) const {
    args.insert(args.end(), {"--task", task, "--json"});
    const ProcessResult result = tacit(args);
    EXPECT_EQ(result.code, 0) << result.err;
    return nlohmann::json::parse(result.out);
  }

  static constexpr const char* model =
      "fnn3(data=synthetic(size=6, samples=60, eval_samples=40), width=9, batch=8)";
  const Program tacit{};
};

TEST_F(StepTimes, AreMeasuredOnceForAllMethods) {
  const ProcessResult result = tacit({"run", "--task", model, "-n", "2", "--steps", "6", "--out", "one"});
  EXPECT_THAT(result.out, testing::ContainsRegex("step .* ms, measured; to reproduce: --backend .*step_ms="));
  std::ifstream file(tacit.directory().path() / "one/run.jsonl");
  std::string line;
  std::getline(file, line);
  const auto record = nlohmann::json::parse(line);
  EXPECT_GT(record["step_ms"], 0);
  EXPECT_THAT(record["backend"], testing::HasSubstr("step_ms="));
  const auto both = run_json({"compare", "local", "gossip", "-n", "2", "--steps", "6"})["methods"];
  EXPECT_GT(both[0]["step_ms"], 0);
  EXPECT_EQ(both[0]["step_ms"], both[1]["step_ms"]);
  EXPECT_FALSE(run_json({"run", "--dry-run"}).contains("step_ms"));
}

TEST_F(StepTimes, AreRestoredOnResume) {
  const auto first = run_json(
      {"run", "--backend", "sim(nodes=2, step_ms=77)", "--steps", "6", "--save-every", "3", "--out", "one"});
  EXPECT_EQ(first["step_ms"], 77);
  const auto second = run_json({"run", "--backend", "sim(nodes=2)", "--steps", "9", "--resume", "one"});
  EXPECT_EQ(second["step_ms"], 77);
  EXPECT_NEAR(second["time_s"], 9 * 0.077, 0.01);
  const auto other =
      run_json({"run", "--backend", "sim(nodes=2, step_ms=5)", "--steps", "9", "--resume", "one"});
  EXPECT_EQ(other["step_ms"], 5);
}

TEST_F(StepTimes, KeepDefaultForSyntheticTasks) {
  EXPECT_EQ(run_json({"run", "-n", "2", "--steps", "6"}, "quadratic")["step_ms"], 1);
  EXPECT_FALSE(
      run_json({"run", "--backend", "threads(nodes=2)", "--steps", "6"}, "quadratic").contains("step_ms"));
}

TEST(ModelSizes, MatchPublishedParameterCounts) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const auto size = [](const Architecture& architecture) {
    return make_model(architecture)->layout().size();
  };
  EXPECT_EQ(size({.kind = "fnn3", .height = 28, .width = 28, .classes = 10, .hidden = 200}), 199210U);
  const Architecture resnet{
      .kind = "resnet20", .channels = 3, .height = 32, .width = 32, .classes = 10, .hidden = 16};
  EXPECT_EQ(size(resnet), 269722U);
  Architecture vgg = resnet;
  vgg.kind = "vgg16";
  vgg.hidden = 64;
  EXPECT_EQ(size(vgg), 14728266U);
  EXPECT_EQ(size({.kind = "lstm", .classes = 10000, .layers = 2, .hidden = 1500, .embedding = 1500}),
            66034000U);
}

}  // namespace
}  // namespace tacit::networks_test
