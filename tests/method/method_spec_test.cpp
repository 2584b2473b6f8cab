// Tests the spec strings of whole methods.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>

#include "error_of.h"
#include "method/method.h"
#include "temp_directory.h"

namespace tacit::test::method_spec_test {
namespace {

using testing::HasSubstr;

std::string error_of_method(const std::string& method) {
  return error_of([&] { load_recipe(method); });
}

TEST(MethodSpec, SetsKeysAndParametersOfComponents) {
  const Recipe recipe = load_recipe("gossip-pga(degree=6, period=8, topology=random, delay=1)");
  EXPECT_EQ(print(recipe.schedule), "every(8)");
  EXPECT_EQ(print(recipe.topology), "random(degree=6)");
  EXPECT_EQ(recipe.delay, 1);
  EXPECT_EQ(print(load_recipe("bf16(bucket=1)").gradients), "bf16(bucket=1)");
  EXPECT_EQ(print(load_recipe("diloco(outer.lr=0.5)").outer), "nesterov(lr=0.5, momentum=0.9)");
  EXPECT_EQ(print(load_recipe("local(lr=0.5)").inner), "sgd(lr=0.5)");
}

TEST(MethodSpec, APeriodNeverReplacesAnAdaptiveRule) {
  for (const std::string name : {"gossip-aga", "lupa", "adpsgd"}) {
    EXPECT_THAT(error_of_method(name + "(period=8)"), HasSubstr("It takes initial_period"));
    EXPECT_EQ(load_recipe(name + "(initial_period=8)").schedule.name, load_recipe(name).schedule.name);
  }
}

TEST(MethodSpec, ExplainsMistakes) {
  EXPECT_THAT(error_of_method("diloco(lr=1)"), HasSubstr("write outer.lr or inner.lr"));
  EXPECT_THAT(error_of_method("local(period=8, period=4)"), HasSubstr("period is given twice"));
  EXPECT_THAT(error_of_method("local(8)"), HasSubstr("needs a name"));
  EXPECT_THAT(error_of_method("local(perod=8)"), HasSubstr("did you mean 'period'?"));
  EXPECT_THAT(error_of_method("schedule = \"every(8)\""), HasSubstr("write a method like"));
  EXPECT_THAT(error_of_method("rule.py"), HasSubstr("local(schedule=rule.py)"));
}

TEST(MethodSpec, EveryRecipeFileHasAnEquivalentSpec) {
  const TempDirectory directory;
  const std::string path = directory.path() / "my recipe.toml";
  for (const BuiltinRecipe& recipe : library()) {
    std::ofstream(path) << recipe.text;
    Recipe copy = load_recipe(without_recipe_file(path));
    copy.inner = load_recipe(path).inner;
    EXPECT_THAT(differing_keys(copy, load_recipe(path)), testing::IsEmpty()) << recipe.name;
  }
}

TEST(MethodSpec, AScriptRejectsALearningRateForARecipeFile) {
  const TempDirectory directory;
  const std::string path = directory.path() / "recipe.toml";
  std::ofstream(path) << "inner = 'sgd(lr=0.1)'";
  EXPECT_THAT(error_of([&] { without_recipe_file(path + "(lr=0.5)"); }), HasSubstr("its own optimizer"));
}

// The paper's experiment has 21,875 steps on five nodes with batches of 128, and a period of 91.
TEST(MethodSpec, LupaFixedHasThePeriodOfThePaper) {
  const auto schedule = schedules().make(load_recipe("lupa-fixed(batch=128)").schedule);
  EXPECT_EQ(schedule->start({.steps = 21'875, .nodes = 5})->period(), 91);
}

TEST(MethodSpec, LupaFixedRequiresTheBatchSize) {
  EXPECT_THAT(error_of([] { (void)schedules().make(load_recipe("lupa-fixed").schedule); }),
              HasSubstr("missing required argument batch"));
}

}  // namespace
}  // namespace tacit::test::method_spec_test
