#include <atomic>
#include <cstring>
#include <fstream>

#include "helpers.h"

namespace public_test {
namespace {

namespace extension = tacit::extension;
using testing::HasSubstr;

class Aga : public extension::PeriodRule {
 public:
  explicit Aga(extension::Arguments& arguments) : exponent_(arguments.number("exponent", 0.25)) {}

  Needs needs() const override { return {.run_length = true}; }
  long start(const Run& run) override {
    warmup_ = run.steps / 20;
    return 4;
  }
  Decision next(const Average& average) override {
    if (initial_loss_ != 0 && average.step >= warmup_)
      return std::min(std::pow(initial_loss_ / average.loss, exponent_) * 4, 64.0);
    initial_loss_ = initial_loss_ == 0 ? average.loss : (initial_loss_ + average.loss) / 2;
    return 4;
  }
  void serialize(extension::State& state) override { state.scalar("initial_loss", initial_loss_); }

 private:
  double exponent_, initial_loss_ = 0;
  long warmup_ = 0;
};

TEST(Extensions, AgaInCppAndInPythonEqualsTheBuiltInRuleBitwise) {
  const auto in_cpp = tacit::Schedule::of<Aga>("my_aga");
  for (const double exponent : {0.25, 1.0}) {
    const Outcome expected = simulate(tacit::Method::gossip_aga().with("exponent", exponent));
    ASSERT_GT(expected.periods().back(), 8);
    for (const tacit::Schedule& rule : {in_cpp, tacit::Schedule(TACIT_EXAMPLES "/aga_rule.py")}) {
      const Outcome actual =
          simulate(tacit::Method::gossip(tacit::Topology::one_peer(), rule).with("exponent", exponent));
      EXPECT_EQ(actual.periods(), expected.periods()) << rule.text();
      EXPECT_EQ(actual.model, expected.model) << rule.text();
    }
  }
}

TEST(Extensions, SharedLibrariesTrainInEveryRole) {
  const tacit::Codec codec(TACIT_EXTENSIONS "/block_sign_codec.so");
  const tacit::Topology wheel(TACIT_EXTENSIONS "/wheel_topology.so");
  for (const tacit::Method& method :
       {tacit::Method::parallel(codec), tacit::Method::gossip_pga(4, wheel).with_average_codec(codec),
        tacit::Method::gossip(wheel).with_gossip_codec(codec).with("consensus_step_size", 0.3)}) {
    EXPECT_THAT(simulate(method).model, testing::Each(testing::FloatNear(1, 0.03F))) << method.text();
    const auto body = [&](int /*rank*/, const tacit::SessionOptions& options) {
      Rank rank(method, options);
      rank.train_until(300);
      rank.session.end();
      EXPECT_NEAR(rank.x[0], 1, 0.03);
    };
    EXPECT_THAT(run_ranks(3, body), testing::Each("")) << method.text();
  }
  EXPECT_LT(simulate(tacit::Method::parallel(codec), 2).records.back().bytes,
            simulate("parallel", 2).records.back().bytes / 4);
}

// Returns the error of a simulation with this file as its rule.
std::string error_of_rule(const std::string& next, const std::string& more = "") {
  const Scratch scratch;
  std::ofstream(scratch.path / "rule.py")
      << "import math, random\nclass Rule:\n  def start(self, run): return 2\n"
      << "  def next(self, average): " << next << "\n  " << more;
  return message_of([&] { simulate(tacit::Method::local(tacit::Schedule(scratch.path / "rule.py"))); });
}

TEST(Extensions, ExplainTheMistakesOfAPythonRule) {
  EXPECT_EQ(error_of_rule("self.best = [math.inf, {'a': None}]; return 2.5"), "");
  EXPECT_THAT(error_of_rule("return 0"), HasSubstr("must return a positive period"));
  EXPECT_THAT(error_of_rule("pass"), HasSubstr("has returned None"));
  EXPECT_THAT(error_of_rule("return 1 / 0"), HasSubstr("line 4: ZeroDivisionError"));
  EXPECT_THAT(error_of_rule("return average.consensus_distance"),
              HasSubstr("add \"consensus_distance\" to `needs`"));
  EXPECT_THAT(error_of_rule("self.seen = {1: 2}; return 2"), HasSubstr("`seen` cannot be saved"));
  EXPECT_THAT(error_of_rule("return 2", "needs = 'loss'"), HasSubstr("`needs` must be a list"));
  EXPECT_THAT(error_of_rule("self.seen.append(1); return 2", "seen = []"), HasSubstr("share `seen`"));
  EXPECT_THAT(error_of_rule("global last; last = average.step; return 2"), HasSubstr("share `last`"));
  EXPECT_THAT(error_of_rule("raise SystemExit"), HasSubstr("has exited"));
  EXPECT_THAT(error_of_rule("return (2"), HasSubstr("SyntaxError"));
  EXPECT_THAT(error_of_rule("return random.randint(1, 9)"), HasSubstr("have decided differently"));
}

TEST(Extensions, AParameterMayHaveTheNameOfAKey) {
  const Scratch scratch;
  const std::string path = scratch.path / "rule.py";
  std::ofstream(path) << "class Rule:\n  def __init__(self, seed=2): self.period = seed\n"
                      << "  def start(self, run): return self.period\n  next = start\n";
  const tacit::Method method = tacit::Method::local(tacit::Schedule(path));
  EXPECT_THAT(message_of([&] { simulate(method.with("seed", 3)); }), HasSubstr("as schedule.seed"));
  EXPECT_EQ(simulate(method.with("schedule.seed", 5).with("seed", 3)).periods().back(), 5);
}

int own_rank = 0;

struct PeriodByRank : extension::PeriodRule {
  long start(const Run& /*run*/) override { return 3; }
  Decision next(const Average& average) override { return average.step < 10 ? 3 : 1 + own_rank; }
  void serialize(extension::State& /*state*/) override {}
};

struct EdgeByRank : extension::TopologyRule {
  std::vector<extension::Link> links(int nodes, long /*round*/) const override {
    return extension::metropolis(nodes, {{0, 1}, {own_rank % 2, 2}});
  }
};

// Sends floats, with one of several mistakes.
struct Copy : extension::StatelessCodec {
  explicit Copy(extension::Arguments& arguments) : mistake(arguments.integer("mistake", 0)) {}

  std::size_t message_bytes(std::size_t elements) const override {
    return elements * (mistake == 1 ? 100 : 4);
  }
  void encode(std::span<const float> values, std::uint64_t /*seed*/,
              std::span<std::byte> message) const override {
    static std::atomic<int> calls = 0;
    std::memcpy(message.data(), values.data(), values.size_bytes());
    if (mistake == 2) message[2] = static_cast<std::byte>(++calls);
  }
  void decode(std::span<const std::byte> message, float weight, std::span<float> sum) const override {
    for (std::size_t i = 0; i < sum.size(); ++i) {
      float value = 0;
      std::memcpy(&value, &message[4 * i], 4);
      if (mistake == 3) sum[i] = 0;
      if (mistake == 4) value *= 3;
      if (mistake == 5) value /= static_cast<float>(1 + own_rank);
      sum[i] += weight * value;
    }
  }

  long mistake;
};

TEST(Extensions, DetectRanksThatDisagree) {
  const std::pair<tacit::Method, const char*> cases[] = {
      {tacit::Method::gossip(tacit::Topology::ring(), tacit::Schedule::of<PeriodByRank>("by_rank")),
       "have decided differently"},
      {tacit::Method::gossip(tacit::Topology::of<EdgeByRank>("edge_by_rank")), "gives other results"},
      {tacit::Method::parallel(tacit::Codec::of<Copy>("copy").with("mistake", 5)), "gives other results"}};
  for (const auto& example : cases) {
    const auto body = [&](int index, const tacit::SessionOptions& options) {
      own_rank = index;
      Rank(example.first, options).train_until(300);
    };
    EXPECT_THAT(run_ranks(3, body), testing::Each(HasSubstr(example.second))) << example.first.text();
  }
}

TEST(Extensions, RejectFaultyCodecs) {
  const auto error_of = [](long mistake) {
    const auto codec = tacit::Codec::of<Copy>("copy").with("mistake", mistake);
    return message_of([&] { simulate(tacit::Method::parallel(codec)); });
  };
  EXPECT_EQ(error_of(0), "");
  EXPECT_THAT(error_of(1), HasSubstr("must have from 1 to"));
  EXPECT_THAT(error_of(2), HasSubstr("different results"));
  EXPECT_THAT(error_of(3), HasSubstr("has not added"));
  EXPECT_THAT(error_of(4), HasSubstr("would diverge"));
}

struct GivenLinks : extension::TopologyRule {
  std::vector<extension::Link> links(int /*nodes*/, long /*round*/) const override { return given; }
  static inline std::vector<extension::Link> given;
};

TEST(Extensions, RejectFaultyTopologies) {
  const auto error_of = [](std::vector<extension::Link> links) {
    GivenLinks::given = std::move(links);
    return message_of([] { simulate(tacit::Method::gossip(tacit::Topology::of<GivenLinks>("given")), 3); });
  };
  EXPECT_EQ(error_of({{0, 1, 0.5}, {1, 2, 0.2}, {2, 0, 0.5}}), "");  // with push-sum
  EXPECT_THAT(error_of({{0, 3, 0.5}}), HasSubstr("two of the nodes 0 to 2"));
  EXPECT_THAT(error_of({{0, 1, 0.2}, {0, 1, 0.2}}), HasSubstr("twice"));
  EXPECT_THAT(error_of({{0, 1, NAN}}), HasSubstr("positive weight"));
  EXPECT_THAT(error_of({{0, 1, 0.6}, {2, 1, 0.6}}), HasSubstr("exceed 1"));
}

TEST(Extensions, RejectWrongNamesAndKinds) {
  EXPECT_THAT(message_of([] { tacit::Codec::of<Copy>("topk"); }), HasSubstr("built-in"));
  EXPECT_THAT(message_of([] { simulate("gossip(topology=missing.so)"); }), HasSubstr("cannot load"));
  EXPECT_THAT(message_of([] { simulate("local(schedule=" TACIT_EXTENSIONS "/wheel_topology.so)"); }),
              HasSubstr("does not define a period rule"));
}

}  // namespace
}  // namespace public_test
