// Runs nodes on buffers that the host cannot access, as on a device.
#include <gtest/gtest.h>

#include "harness.h"
#include "optimizers/optimizers.h"
#include "protected_ops.h"
#include "simulator/sim.h"

namespace tacit::test::device_test {
namespace {

class OnDevices : public testing::TestWithParam<std::string> {};

std::vector<double> losses(const std::string& recipe, const Ops& ops) {
  const Method method = make_method(parse_recipe(recipe));
  const auto task =
      tasks().make("mlp(hidden=4, features=5, classes=3, samples=20, eval_samples=20, batch=2)");
  SimSettings settings;
  settings.nodes = 4;
  const auto work = task->shard(settings.nodes, Key(0));
  const auto backend = make_sim_backend(settings, ops);
  tacit::Run run(method, *task, *work, *backend);
  run.options.steps = 24;
  run.options.log_every = 4;
  MemorySink curve;
  Sink* sinks[] = {&curve};
  run.train(sinks, StopFlag());
  std::vector<double> result;
  for (const LogRecord& record : curve.records()) {
    result.push_back(record.loss);
    result.push_back(record.consensus);
  }
  return result;
}

TEST_P(OnDevices, EveryRecipeMatchesTheHostBitwise) {
  const ProtectedOps device;
  const std::string recipe = shortened_recipe(GetParam());
  EXPECT_EQ(losses(recipe, device), losses(recipe, host_ops()));
}

INSTANTIATE_TEST_SUITE_P(Library, OnDevices, testing::ValuesIn(recipe_names()), [](const auto& given) {
  std::string name = given.param;
  for (char& c : name) c = c == '-' ? '_' : c;
  return name;
});

}  // namespace
}  // namespace tacit::test::device_test
