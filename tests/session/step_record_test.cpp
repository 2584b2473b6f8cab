// The coordinator's records: their partitions, their wire format and their exchange.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>

#include "base/error.h"
#include "session/record_exchange.h"
#include "simulator/sim.h"

namespace tacit::step_record_test {
namespace {

using testing::ElementsAre;

tacit_batch batch_of(int micro_batches, int groups, bool prefers_pairs = false) {
  tacit_batch batch = StepReport().batch;
  batch.micro_batches = micro_batches;
  batch.groups = groups;
  batch.prefers_pairs = prefers_pairs ? 1 : 0;
  return batch;
}

TEST(BestPartition, PrefersWholeMicroBatches) {
  struct Case {
    tacit_batch batch;
    std::vector<double> speeds;
    bool splits;
    std::vector<int> parts;
  };
  const Case cases[] = {
      {batch_of(4, 8), {1, 1}, false, {2, 2}},
      {batch_of(1, 8), {1, 1}, true, {4, 4}},
      {batch_of(3, 8), {1, 1}, true, {4, 4}},
      {batch_of(3, 1), {1, 1}, false, {2, 1}},
      {batch_of(7, 8), {3, 3, 1}, false, {3, 3, 1}},
      {batch_of(2, 8), {1, 1, 1, 1}, true, {2, 2, 2, 2}},
      {batch_of(1, 64, true), {1, 1, 1}, true, {11, 11, 10}},
      {batch_of(1, 4, true), {1, 1, 1}, true, {2, 1, 1}},
      {batch_of(1, 4), {100, 1, 1}, true, {2, 1, 1}},
      {batch_of(4, 8), {0, 1, 1}, false, {0, 2, 2}},
      {batch_of(4, 8), {0, 0}, false, {0, 0}},
  };
  for (const Case& one : cases) {
    SCOPED_TRACE(&one - cases);
    const Partition partition = best_partition(one.batch, one.speeds);
    EXPECT_EQ(partition.splits, one.splits);
    EXPECT_EQ(partition.parts, one.parts);
  }
}

TEST(BestPartition, CoversABatchOfAnySizeAndGivesEverySiteAPart) {
  for (const std::vector<double>& speeds :
       {std::vector<double>{4, 4}, {14, 1, 1}, {1, 14, 1}, {5, 1, 1, 9}}) {
    for (int groups = 1; groups < 40; ++groups) {
      const Partition partition = best_partition(batch_of(1, groups), speeds);
      EXPECT_EQ(partition.total(), std::max<long>(groups, std::ssize(speeds)));
      EXPECT_GT(std::ranges::min(partition.parts), 0);
    }
  }
}

// Returns the parts of two sites with these speeds.
std::vector<int> balance(LoadBalancer& balancer, long step, float first, float second) {
  const tacit_batch batch = batch_of(1, 32);
  const StepReport reports[] = {{SiteState::training, first, batch}, {SiteState::training, second, batch}};
  return balancer.update(step, batch, reports).parts;
}

TEST(LoadBalancer, FollowsOnlyALastingImbalance) {
  LoadBalancer balancer;
  for (long step = 0; step <= 100; ++step)
    ASSERT_THAT(balance(balancer, step, step % 10 == 0 ? 1 : 3, 1), ElementsAre(16, 16));
  EXPECT_THAT(balance(balancer, 112, 3, 1), ElementsAre(24, 8));
}

TEST(LoadBalancer, RecoversFromUnevenPartsDespiteAFixedCostPerStep) {
  LoadBalancer balancer;
  balance(balancer, 0, 29, 3);
  std::vector<int> parts = balance(balancer, 20, 29, 3);
  ASSERT_THAT(parts, ElementsAre(29, 3));
  const auto speed = [](int own) { return static_cast<float>(own / (8.0 + own)); };
  for (long step = 21; step < 1000; ++step) parts = balance(balancer, step, speed(parts[0]), speed(parts[1]));
  EXPECT_LT(std::ranges::max(parts), 20);
}

TEST(StepRecord, RejectsInvalidMessages) {
  StepRecord record{.partition = {true, {3, 0}}, .states = {SiteState::training, SiteState::leaving}};
  EXPECT_EQ(StepRecord::parse(record.serialize(), 2).serialize(), record.serialize());
  EXPECT_THROW(StepRecord::parse(record.serialize(), 3), Error);
  EXPECT_THROW(StepRecord::parse({}, 2), Error);
  record.partition.parts[1] = -1;
  EXPECT_THROW(StepRecord::parse(record.serialize(), 2), Error);
  for (const StepReport& report :
       {StepReport{.batches_per_s = -1}, {.state = SiteState{9}}, {.batch = batch_of(0, 1)}})
    EXPECT_THROW(StepReport::parse(std::as_bytes(std::span(&report, 1))), Error);
}

TEST(StepRecord, CarriesOnlyAValidPlan) {
  const auto transmit = [](const std::optional<RoundPlan>& plan) {
    return StepRecord::parse(StepRecord{.partition = {}, .states = {}, .plan = plan}.serialize(), 0).plan;
  };
  EXPECT_EQ(transmit(std::nullopt), std::nullopt);
  for (const RoundPlan& plan : {RoundPlan{3, {0.1, true, false}}, {1, {4, false, true}}})
    EXPECT_EQ(transmit(plan), plan);
  for (const RoundPlan& plan : {RoundPlan{0, {1}}, {1, {-1}}, {1, {32}}, {1, {NAN}}})
    EXPECT_THROW(transmit(plan), Error);
}

constexpr long steps = 200;
constexpr long replanning_step = 100;

struct Step {
  StepRecord record;
  double waited_s;  // so far
};
using History = std::vector<Step>;

// A site that exchanges nothing but records.
class Site final : public NodeProgram {
 public:
  Site(Backend& backend, Engine& engine, History& history, long leaving_step)
      : engine_(engine), records_(backend, engine), history_(history), leaving_step_(leaving_step) {}

  bool advance() override {
    const long step = std::ssize(history_);
    if (records_.is_due(step)) {
      const SiteState state = step < leaving_step_ ? SiteState::training : SiteState::leaving;
      records_.set_report({.state = state, .batch = batch_of(1, 70)});
      if (step >= replanning_step) records_.propose(RoundPlan{20 + engine_.rank(), {1, true}});
      records_.advance(step, 0);
      return true;
    }
    const StepRecord& record = records_.record();
    history_.push_back({record, engine_.traffic().waited_s});
    if (step == steps || record.find(SiteState::left)) {
      records_.finish();
      return false;
    }
    const double begin_s = engine_.now();
    dynamic_cast<SiteClock&>(engine_).set_batch_scale(record.fraction(engine_.rank()));
    engine_.begin_compute();
    engine_.end_compute(step);
    records_.add_step_time(engine_.now() - begin_s);
    return true;
  }

 private:
  Engine& engine_;
  RecordExchange records_;
  History& history_;
  const long leaving_step_;
};

// Checks that all sites have the same record in each step, and returns the history of rank 1, which may
// leave.
History simulate(const std::vector<double>& speeds, long leaving_step = steps + 1) {
  SimSettings sim;
  sim.nodes = static_cast<int>(speeds.size());
  sim.speeds = speeds;
  sim.compute.step_s = 0.2;
  sim.network.inter_host.latency_s = 0.15;
  const auto backend = make_sim_backend(sim);
  std::vector<History> histories(speeds.size());
  backend->run([&](Engine& engine) {
    const auto rank = static_cast<std::size_t>(engine.rank());
    return std::make_unique<Site>(*backend, engine, histories[rank], rank == 1 ? leaving_step : steps + 1);
  });
  const auto bytes = [](const Step& step) { return step.record.serialize(); };
  for (const History& history : histories)
    EXPECT_TRUE(std::ranges::equal(history, histories[0], {}, bytes, bytes));
  return histories[1];
}

TEST(RecordExchange, DividesTheBatchBySpeed) {
  const History history = simulate({3, 3, 1});
  EXPECT_THAT(history.front().record.partition.parts, ElementsAre(24, 23, 23));
  EXPECT_THAT(history.back().record.partition.parts, ElementsAre(30, 30, 10));
}

TEST(RecordExchange, AnnouncesTheCoordinatorsPlanAheadOfTime) {
  const History history = simulate({1, 1});
  const StepRecord& before = history[replanning_step].record;
  const StepRecord& after = history[static_cast<std::size_t>(replanning_step + 2 * before.steps)].record;
  EXPECT_EQ(before.plan, std::nullopt);
  EXPECT_EQ(after.plan, (RoundPlan{20, {1, true}}));
  EXPECT_EQ(after.steps, 20);
}

TEST(RecordExchange, HidesALatencyOfMoreThanAStep) {
  const History history = simulate({1, 1});
  EXPECT_GT(history.front().waited_s, 0);
  EXPECT_EQ(history.back().waited_s, history[20].waited_s);
}

TEST(RecordExchange, AnnouncesADepartureOneStepBeforeItTakesEffect) {
  const History history = simulate({1, 1, 1}, 50);
  EXPECT_EQ(history.back().record.find(SiteState::left), 1);
  const StepRecord& announcement = history[history.size() - 2].record;
  EXPECT_EQ(announcement.find(SiteState::leaving), 1);
  EXPECT_THAT(announcement.partition.parts, ElementsAre(35, 0, 35));
  EXPECT_FALSE(history[history.size() - 3].record.changes_members());
}

}  // namespace
}  // namespace tacit::step_record_test
