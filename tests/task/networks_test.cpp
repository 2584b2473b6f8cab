#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>

#include "harness.h"
#include "network/network.h"
#include "places.h"
#include "program.h"
#include "scratch_folder.h"

namespace tacit::networks_test {
namespace {

constexpr std::size_t batch = 4;

// The numbers of tests/golden/networks.py.
std::vector<double> drawn(std::size_t first, std::size_t count) {
  std::vector<double> values(count);
  for (std::size_t i = 0; i < count; ++i) {
    const double wave = std::sin(static_cast<double>(first + i + 1) * 12.9898) * 43758.5453;
    values[i] = 2 * (wave - std::floor(wave)) - 1;
  }
  return values;
}

// What PyTorch made of each network, by its name.
const std::map<std::string, nlohmann::json>& golden() {
  static const auto read = [] {
    std::ifstream file(test::source("/tests/golden/networks.json"));
    std::map<std::string, nlohmann::json> all;
    for (const auto& one : nlohmann::json::parse(file)) all[one.at("kind")] = one;
    return all;
  }();
  return read;
}

std::vector<std::string> kinds() {
  std::vector<std::string> names;
  for (const auto& [name, given] : golden()) names.push_back(name);
  return names;
}

Architecture architecture_of(const nlohmann::json& given) {
  Architecture one;
  one.kind = given.at("kind");
  const auto read = [&](const char* name, std::size_t& into) { into = given.value(name, into); };
  read("channels", one.channels);
  read("height", one.height);
  read("width", one.width);
  read("classes", one.classes);
  read("layers", one.layers);
  read("hidden", one.hidden);
  read("embedding", one.embedding);
  read("heads", one.heads);
  read("length", one.length);
  one.batch = batch;
  return one;
}

// What PyTorch was given, and a node's memory.
class Networks : public testing::TestWithParam<std::string> {
 protected:
  void SetUp() override {
    if (!has_networks()) GTEST_SKIP() << network_library();
    network = make_network(architecture);
    x.resize(network->layout().size());
    gradient.resize(x.size());
    carried = network->carried().begun();
    const std::vector<double> values = drawn(0, x.size());
    for (const Part& part : network->layout().parts) {
      for (std::size_t i = part.offset; i < part.offset + part.size(); ++i) {
        const double scale = 1 / std::sqrt(static_cast<double>(part.cols));
        x[i] = static_cast<float>(part.shape.size() > 1 ? scale * values[i] : 1 + 0.1 * values[i]);
      }
    }
  }

  void draw(std::size_t step) {
    if (architecture.length > 1) return draw_text(step);
    const std::vector<double> values =
        drawn(step * 100000, batch * architecture.channels * architecture.height * architecture.width);
    pixels.assign(values.begin(), values.end());
    labels.clear();
    for (std::size_t i = 0; i < batch; ++i) {
      labels.push_back(static_cast<std::int64_t>((7 * i + step) % architecture.classes));
    }
  }

  void draw_text(std::size_t step) {
    tokens.clear();
    for (const double value : drawn(step * 1000, batch * architecture.length + 1)) {
      tokens.push_back(
          static_cast<std::int64_t>((value + 1) / 2 * static_cast<double>(architecture.classes)));
    }
    labels.assign(tokens.begin() + 1, tokens.end());
    tokens.pop_back();
  }

  double learn() {
    std::fill(gradient.begin(), gradient.end(), 0.0F);
    return network->learn({batch, pixels, tokens, labels}, {x, gradient, carried}, 1, Key(0));
  }

  const nlohmann::json& given = golden().at(GetParam());
  Architecture architecture = architecture_of(given);
  std::unique_ptr<Network> network;
  std::vector<float> x, gradient, carried, pixels;
  std::vector<std::int64_t> tokens, labels;
};

TEST_P(Networks, HaveTheGradientsOfPyTorch) {
  draw(0);
  learn();
  const auto& parts = network->layout().parts;
  ASSERT_EQ(parts.size(), given.at("names").size());
  for (std::size_t p = 0; p < parts.size(); ++p) {
    EXPECT_EQ(parts[p].name, given.at("names")[p].get<std::string>());
    double squares = 0;
    for (std::size_t i = parts[p].offset; i < parts[p].offset + parts[p].size(); ++i) {
      squares += static_cast<double>(gradient[i]) * gradient[i];
    }
    const double norm = given.at("gradient")[p][0], last = given.at("gradient")[p][1];
    EXPECT_NEAR(std::sqrt(squares), norm, 1e-4 * norm + 1e-6) << parts[p].name;
    EXPECT_NEAR(gradient[parts[p].offset + parts[p].size() - 1], last, 1e-4 * norm + 1e-6) << parts[p].name;
  }
}

TEST_P(Networks, LearnStepByStepWhatPyTorchLearns) {
  std::size_t step = 0;
  for (const double expected : given.at("losses")) {
    draw(step++);
    EXPECT_NEAR(learn(), expected, 1e-4 * expected) << "step " << step;
    for (std::size_t i = 0; i < x.size(); ++i) x[i] -= 0.05F * gradient[i];
  }
}

TEST_P(Networks, AddTheirGradientToWhatIsThere) {
  draw(1);
  const std::vector<float> before = carried;
  learn();
  const std::vector<float> once = gradient;
  carried = before;
  network->learn({batch, pixels, tokens, labels}, {x, gradient, carried}, 0.5, Key(0));
  double off = 0, size = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    off += std::abs(gradient[i] - 1.5 * once[i]);
    size += std::abs(once[i]);
  }
  EXPECT_LT(off, 1e-5 * size);
}

INSTANTIATE_TEST_SUITE_P(Golden, Networks, testing::ValuesIn(kinds()),
                         [](const auto& one) { return one.param; });

// What a network remembers and what runs along belongs to nodes, whoever plays them; also after a stop.
TEST(NetworkTasks, GiveTheSameBitsInEveryWorldAndAfterACheckpoint) {
  if (!has_networks()) GTEST_SKIP() << network_library();
  for (const std::string task :
       {"resnet20(data=drawn(size=8, samples=90, evaluated=20), width=2, batch=4, augment=true)",
        "lstm(data=drawn(words=9, length=2000), hidden=6, embedding=5, length=5, batch=4, dropout=0.2)"}) {
    const std::string recipe = "topology = \"one_peer\"\nschedule = \"every(5)\"";
    const test::Result whole = test::play({recipe, task, "sim(nodes=3)", 17, 5});
    EXPECT_EQ(test::bits(test::play({recipe, task, "sim(nodes=3, workers=2)", 17, 5})), test::bits(whole));
    const ScratchFolder folder;
    test::Case saving{recipe, task, "threads(nodes=3)", 17, 5, folder.path()};
    saving.save = 7;
    EXPECT_EQ(test::bits(test::play(saving)), test::bits(whole)) << task;
    const test::Result resumed = test::play({recipe, task, "sim(nodes=3)", 17, 5, "", folder.path()});
    EXPECT_EQ(test::bits(resumed), test::bits(whole)) << task;
    EXPECT_EQ(resumed.summary.last.loss, whole.summary.last.loss) << task;
  }
}

// What the clock of the world sim charges for a step.
class StepTimes : public testing::Test {
 protected:
  void SetUp() override {
    if (!has_networks()) GTEST_SKIP() << network_library();
  }
  nlohmann::json played(std::vector<std::string> words, const std::string& task = network) const {
    words.insert(words.end(), {"--task", task, "--json"});
    const Ran ran = tacit(words);
    EXPECT_EQ(ran.code, 0) << ran.err;
    return nlohmann::json::parse(ran.out);
  }

  static constexpr const char* network =
      "fnn3(data=drawn(size=6, samples=60, evaluated=40), width=9, batch=8)";
  const Program tacit{};
};

TEST_F(StepTimes, OfNetworksAreMeasuredOnceForAllMethods) {
  const Ran ran = tacit({"run", "--task", network, "-n", "2", "--steps", "6", "--out", "one"});
  EXPECT_THAT(ran.out, testing::ContainsRegex("step .* ms, measured; to reproduce: --backend .*step_ms="));
  std::ifstream file(tacit.folder().path() / "one/run.jsonl");
  std::string line;
  std::getline(file, line);
  const auto one = nlohmann::json::parse(line);
  EXPECT_GT(one["step_ms"], 0);
  EXPECT_THAT(one["world"], testing::HasSubstr("step_ms="));
  const auto both = played({"compare", "local", "gossip", "-n", "2", "--steps", "6"})["methods"];
  EXPECT_GT(both[0]["step_ms"], 0);
  EXPECT_EQ(both[0]["step_ms"], both[1]["step_ms"]);
  EXPECT_FALSE(played({"run", "--dry-run"}).contains("step_ms"));
}

TEST_F(StepTimes, AreThoseOfTheRunThatIsGoneOnWith) {
  const auto first =
      played({"run", "--world", "sim(nodes=2, step_ms=77)", "--steps", "6", "--save", "3", "--out", "one"});
  EXPECT_EQ(first["step_ms"], 77);
  const auto second = played({"run", "--world", "sim(nodes=2)", "--steps", "9", "--resume", "one"});
  EXPECT_EQ(second["step_ms"], 77);
  EXPECT_NEAR(second["time_s"], 9 * 0.077, 0.01);
  const auto other = played({"run", "--world", "sim(nodes=2, step_ms=5)", "--steps", "9", "--resume", "one"});
  EXPECT_EQ(other["step_ms"], 5);
}

TEST_F(StepTimes, OfGeneratedTasksStayAsTheyAre) {
  EXPECT_EQ(played({"run", "-n", "2", "--steps", "6"}, "quadratic")["step_ms"], 1);
  EXPECT_FALSE(
      played({"run", "--world", "threads(nodes=2)", "--steps", "6"}, "quadratic").contains("step_ms"));
}

TEST(NetworkSizes, AreThoseOfTheirPapers) {
  if (!has_networks()) GTEST_SKIP() << network_library();
  const auto size = [](const Architecture& one) { return make_network(one)->layout().size(); };
  EXPECT_EQ(size({.kind = "fnn3", .height = 28, .width = 28, .classes = 10, .hidden = 200}), 199210U);
  const Architecture colours{
      .kind = "resnet20", .channels = 3, .height = 32, .width = 32, .classes = 10, .hidden = 16};
  EXPECT_EQ(size(colours), 269722U);
  Architecture vgg = colours;
  vgg.kind = "vgg16";
  vgg.hidden = 64;
  EXPECT_EQ(size(vgg), 14728266U);
  EXPECT_EQ(size({.kind = "lstm", .classes = 10000, .layers = 2, .hidden = 1500, .embedding = 1500}),
            66034000U);
}

}  // namespace
}  // namespace tacit::networks_test
