// Runs periodic averaging on simulated sites that fail at random, and replays their logs of rounds.
#include <gtest/gtest.h>

#include "optimizers/optimizers.h"
#include "session/run_state.h"
#include "simulator/sim.h"

namespace tacit::test::averaged_state_test {
namespace {

constexpr std::size_t rows = 40, columns = 53, elements = rows * columns;

struct Site final : ModelStorage {
  Site(const Method& method, const Layout& layout) : state(*this, method, layout, 0) {
    state.log.adopt({1, 0});
  }

  void fetch(TensorList /*tensors*/, std::size_t first, Buffer to) override {
    std::copy_n(model.data() + first, to.size, to.data);
  }
  void put(TensorList /*tensors*/, std::size_t first, Buffer from) override {
    std::copy_n(from.data, from.size, model.data() + first);
  }
  SharedState* shared_state() override { return &state; }
  std::vector<float> shared() {
    std::vector<float> values(state.log.elements());
    state.read(0, buffer_of(values));
    return values;
  }

  std::vector<float> model = std::vector<float>(elements);
  AveragedState state;
};

// A site, and a copy that receives only its log. A repair with the whole state would break that log.
struct FollowedSite {
  FollowedSite(const Method& method, const Layout& layout) : site(method, layout), follower(method, layout) {}

  void follow() {
    const auto rounds = site.state.log.since(follower.state.log.version().id);
    ASSERT_TRUE(rounds);
    for (const RoundLog::Entry& entry : *rounds) {
      ByteView bytes = *entry.bytes, truncated = bytes.first(bytes.size() - 1);
      round_bytes = bytes.size();
      EXPECT_THROW(follower.state.replay(truncated, {}), Error);
      follower.state.replay(bytes, {});
    }
    EXPECT_TRUE(follower.shared() == site.shared());
  }

  Site site, follower;
  std::size_t round_bytes = 0;
};

class Program final : public NodeProgram {
 public:
  Program(FollowedSite& own, RunState& state, Engine& engine)
      : own_(own), key_(static_cast<std::uint64_t>(engine.rank())) {
    state.config().storage = &own.site;
    synchronizer_ = state.make_synchronizer(engine, nullptr);
  }

  bool advance() override {
    synchronizer_->begin_phase();
    for (;;) {
      const Synchronizer::Need need = synchronizer_->poll();
      own_.follow();
      switch (need) {
        case Synchronizer::Need::report: synchronizer_->submit_report({}); break;
        case Synchronizer::Need::batch:
          if (synchronizer_->step() > 20) return false;
          submit_batch();
          break;
        case Synchronizer::Need::update: train(); break;
        case Synchronizer::Need::messages: return true;
        case Synchronizer::Need::nothing: return false;
      }
    }
  }
  void save_for_resync() override { synchronizer_->save_for_resync(); }

 private:
  // The batches have unequal weights, and a third of them are unusable.
  void submit_batch() {
    key_ = key_.at(0);
    synchronizer_->node().set_batch_size(static_cast<double>(1 + key_.below(6, 1)));
    synchronizer_->submit_batch({.loss = key_.below(3) == 0 ? unknown : 0, .has_loss = false});
  }

  // Takes a noisy step toward a model of ones.
  void train() {
    std::vector<float>& model = own_.site.model;
    for (std::size_t i = 0; i < elements; ++i)
      model[i] += 0.02F * (static_cast<float>(2 * key_.uniform(i)) - model[i]);
    synchronizer_->submit_update();
  }

  FollowedSite& own_;
  Key key_;
  std::unique_ptr<Synchronizer> synchronizer_;
};

// Returns the sites that have survived.
std::vector<int> run_job(RunConfig& config, std::deque<FollowedSite>& sites) {
  const StopFlag stop;
  RunState state(
      config, [] { return std::span<Sink* const>(); }, stop);
  for (;;) {
    try {
      std::vector<int> members = config.backend.members();
      config.backend.run([&](Engine& engine) {
        const int member = members[static_cast<std::size_t>(engine.rank())];
        return std::make_unique<Program>(sites[static_cast<std::size_t>(member)], state, engine);
      });
      return members;
    } catch (const MembershipChanged& change) {
      state.change_membership(change.reason());
    } catch (const Error& error) {
      if (!std::string_view(error.what()).starts_with("all nodes failed")) throw;
      return {};
    }
  }
}

void check_log(const std::string& codec, const std::string& outer) {
  Recipe recipe = load_recipe("local");
  recipe.schedule = parse_spec("every(2)");
  recipe.global_codec = parse_spec(codec);
  recipe.outer = parse_spec(outer);
  Method method = make_method(recipe);
  method.connect_sites();
  Layout layout;
  layout.add("model", rows, columns);
  int completed = 0;
  for (int seed = 0; seed < 12; ++seed) {
    SCOPED_TRACE(testing::Message() << codec << ", " << outer << ", seed " << seed);
    SimSettings sim;
    sim.nodes = 2 + seed % 4;
    sim.speeds = {1};
    sim.compute.step_s = 0.1;
    sim.churn.failure_prob = 0.03;
    sim.churn.resync_failure_prob = 0.1;
    sim.churn.rejoin_prob = 0;
    sim.churn.key = Key(static_cast<std::uint64_t>(seed));
    const auto backend = make_sim_backend(sim);
    RunConfig config(method, *backend, {TaskTraits{layout}, {}});
    config.set_options({.steps = 1000, .log_every = RunOptions::never});
    std::deque<FollowedSite> sites;
    while (std::ssize(sites) < sim.nodes) sites.emplace_back(method, layout);
    const std::vector<int> survivors = run_job(config, sites);
    if (survivors.empty()) continue;
    ++completed;
    FollowedSite& first = sites[static_cast<std::size_t>(survivors.front())];
    for (const int member : survivors)
      EXPECT_TRUE(sites[static_cast<std::size_t>(member)].site.shared() == first.site.shared());
    EXPECT_GT(std::accumulate(first.follower.model.begin(), first.follower.model.end(), 0.0), 0);
    if (codec != "chunk_topk") continue;
    EXPECT_LT(first.round_bytes, sizeof(float) * elements / 20);
  }
  EXPECT_GE(completed, 6);
}

TEST(AveragedState, LogReproducesEveryOuterOptimizer) {
  for (const char* outer : {"average", "nesterov", "slowmo", "heavy_ball"}) check_log("dense", outer);
}

TEST(AveragedState, LogReproducesCompressedRounds) {
  for (const char* codec :
       {"bf16", "chunk_topk", "topk", "randk", "qsgd", "sign", "powersgd", "sparse", "int8", "gaussiank"})
    check_log(codec, "nesterov");
}

}  // namespace
}  // namespace tacit::test::averaged_state_test
