#include "runner/adjust.h"

#include <gtest/gtest.h>

#include "base/error.h"

namespace tacit::adjust_test {
namespace {

std::string inner_after(const std::string& inner, const std::string& name, double value) {
  Recipe recipe;
  set(recipe, "inner", inner);
  adjust(recipe, name, value);
  return print(recipe.inner);
}

TEST(Adjust, ReplacesInnerOptimizerArgumentByNameOrPosition) {
  EXPECT_EQ(inner_after("sgd(lr=0.1)", "lr", 0.5), "sgd(lr=0.5)");
  EXPECT_EQ(inner_after("sgd(0.1)", "lr", 0.5), "sgd(0.5)");
  EXPECT_EQ(inner_after("sgd", "lr", 0.5), "sgd(lr=0.5)");
  EXPECT_EQ(inner_after("sgd(0.1)", "momentum", 0.5), "sgd(0.1, momentum=0.5)");
}

TEST(Adjust, SetsOtherPoliciesByDottedName) {
  Recipe recipe;
  set(recipe, "outer", "slowmo(momentum=0.5)");
  set(recipe, "schedule", "every(6)");
  adjust(recipe, "outer.momentum", 0.25);
  adjust(recipe, "schedule.period", 7.6);
  EXPECT_EQ(print(recipe.outer), "slowmo(momentum=0.25)");
  EXPECT_EQ(print(recipe.schedule), "every(8)");
}

TEST(Adjust, RoundsIntegerKeys) {
  Recipe recipe;
  adjust(recipe, "delay", 2.7);
  EXPECT_EQ(recipe.delay, 3);
}

TEST(Adjust, RejectsUnknownNames) {
  Recipe recipe;
  EXPECT_THROW(adjust(recipe, "lrr", 1), RuntimeError);
  EXPECT_THROW(adjust(recipe, "nothing.lr", 1), RuntimeError);
  EXPECT_THROW(adjust(recipe, "outer.lr", 1), RuntimeError);
}

}  // namespace
}  // namespace tacit::adjust_test
