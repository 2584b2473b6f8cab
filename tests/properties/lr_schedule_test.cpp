#include "optimizers/lr_schedule.h"

#include <gtest/gtest.h>

#include "all_registered.h"

namespace tacit::rate_laws {
namespace {

double factor(const std::string& spec, long step, long steps = 1000) {
  return lr_schedules().make(spec)->factor(step, steps);
}

TEST(LrSchedules, FactorIsBetweenZeroAndOne) {
  const std::vector<std::string> specs = {"halving(every=7, warmup=20)", "step(milestones=[1, 50])",
                                          "cosine(end_factor=0.1, warmup=50, start_factor=0.5)",
                                          "constant(warmup=10)"};
  for (const auto& [name, schedule] : all_registered(lr_schedules(), specs)) {
    for (long step = 0; step < 200; ++step) {
      EXPECT_GE(schedule->factor(step, 100), 0) << name;
      EXPECT_LE(schedule->factor(step, 100), 1) << name;
    }
  }
}

TEST(LrSchedules, WarmUpLinearly) {
  const Registry<LrSchedule>& registry = lr_schedules();
  EXPECT_DOUBLE_EQ(factor("constant(warmup=10)", 0), 0);
  EXPECT_DOUBLE_EQ(factor("constant(warmup=10)", 5), 0.5);
  EXPECT_DOUBLE_EQ(factor("constant(warmup=10, start_factor=0.2)", 0), 0.2);
  EXPECT_DOUBLE_EQ(factor("constant(warmup=10, start_factor=0.2)", 5), 0.6);
  for (const std::string name : {"constant", "halving", "cosine"}) {
    EXPECT_DOUBLE_EQ(registry.make(name + "(warmup=10)")->factor(10, 1000), 1) << name;
  }
}

TEST(Halving, HalvesAfterEachInterval) {
  EXPECT_DOUBLE_EQ(factor("halving", 999), 1);
  EXPECT_DOUBLE_EQ(factor("halving", 1000), 0.5);
  EXPECT_DOUBLE_EQ(factor("halving(every=10)", 35), 0.125);
}

TEST(Step, DecaysAtEachMilestone) {
  const std::string spec = "step(milestones=[30, 60, 90], factor=0.1)";
  EXPECT_DOUBLE_EQ(factor(spec, 29), 1);
  EXPECT_DOUBLE_EQ(factor(spec, 30), 0.1);
  EXPECT_DOUBLE_EQ(factor(spec, 75), 0.1 * 0.1);
  EXPECT_NEAR(factor(spec, 500), 0.001, 1e-15);
}

TEST(Cosine, DecaysFromEndOfWarmupToEndOfRun) {
  EXPECT_DOUBLE_EQ(factor("cosine", 0), 1);
  EXPECT_DOUBLE_EQ(factor("cosine", 500), 0.5);
  EXPECT_NEAR(factor("cosine", 1000), 0, 1e-15);
  EXPECT_DOUBLE_EQ(factor("cosine(end_factor=0.2, warmup=200)", 600), 0.6);
  EXPECT_NEAR(factor("cosine(end_factor=0.2)", 5000), 0.2, 1e-15);
}

}  // namespace
}  // namespace tacit::rate_laws
