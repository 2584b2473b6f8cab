#include "base/args.h"

#include <gtest/gtest.h>

#include "base/error.h"
#include "error_of.h"

namespace tacit::args_test {
namespace {

// The arguments of a component with one parameter of each type.
struct AllTypes {
  double density;
  long count;
  bool fast;
  std::string path, mode;
  std::vector<double> marks;
  ParsedSpec then;
};

AllTypes read(Args& args) {
  AllTypes all;
  all.density = args.number("density", 0.5, "Fraction to keep", positive_fraction());
  all.count = args.integer("count", required, "Number of items", at_least(1));
  all.fast = args.flag("fast", false, "Fast mode");
  all.path = args.text("path", "here", "File path");
  all.mode = args.choice("mode", {"direct", "ring"}, "Routing mode");
  all.marks = args.number_list("marks", std::vector<double>{1, 2}, "Positions", at_least(0));
  all.then = args.policy("then", "every(6)", "Next schedule");
  args.reject_unused();
  return all;
}

AllTypes read(std::string_view text) {
  Args args(parse_spec(text));
  return read(args);
}

std::string error_of(std::string_view text) {
  return test::error_of([&] { return read(text); });
}

TEST(Args, UsesDefaultsForOmittedArguments) {
  const AllTypes all = read("f(count=3)");
  EXPECT_EQ(all.density, 0.5);
  EXPECT_EQ(all.count, 3);
  EXPECT_FALSE(all.fast);
  EXPECT_EQ(all.path, "here");
  EXPECT_EQ(all.mode, "direct");
  EXPECT_EQ(all.marks, (std::vector<double>{1, 2}));
  EXPECT_EQ(print(all.then), "every(6)");
}

TEST(Args, AcceptsKeywordArgumentsInAnyOrder) {
  const AllTypes all = read(
      "f(then=warmup(steps=3, then=every(2)), marks=[3, 0.5], mode=ring, path=/a/b.csv, fast=true, "
      "count=2.0, density=1)");
  EXPECT_EQ(all.density, 1);
  EXPECT_EQ(all.count, 2);
  EXPECT_TRUE(all.fast);
  EXPECT_EQ(all.path, "/a/b.csv");
  EXPECT_EQ(all.mode, "ring");
  EXPECT_EQ(all.marks, (std::vector<double>{3, 0.5}));
  EXPECT_EQ(print(all.then), "warmup(steps=3, then=every(2))");
}

TEST(Args, AcceptsPositionalArgumentsInDocumentedOrder) {
  const AllTypes all = read("f(0.25, 7, true, \"my file\", mode=ring)");
  EXPECT_EQ(all.density, 0.25);
  EXPECT_EQ(all.count, 7);
  EXPECT_TRUE(all.fast);
  EXPECT_EQ(all.path, "my file");
  EXPECT_EQ(all.mode, "ring");
}

TEST(Args, RejectsWrongType) {
  EXPECT_EQ(error_of("f(many, 1)"), "f: density must be a number, got many");
  EXPECT_EQ(error_of("f(count=2.5)"), "f: count must be an integer, got 2.5");
  EXPECT_EQ(error_of("f(count=99999999999999999999)"), "f: count must be an integer, got 1e+20");
  EXPECT_EQ(error_of("f(count=1, fast=1)"), "f: fast must be true or false, got 1");
  EXPECT_EQ(error_of("f(count=1, path=3)"), "f: path must be a string, got 3");
  EXPECT_EQ(error_of("f(count=1, path=g(3))"), "f: path must be a string, got g(3)");
  EXPECT_EQ(error_of("f(count=1, marks=3)"), "f: marks must be a list like [1, 2], got 3");
  EXPECT_EQ(error_of("f(count=1, marks=[a])"), "f: marks must be a list of numbers, got [a]");
  EXPECT_EQ(error_of("f(count=1, then=6)"), "f: then must be a policy like every(6), got 6");
}

TEST(Args, RejectsOutOfRangeValues) {
  EXPECT_EQ(error_of("f(density=0, count=1)"), "f: density must be in (0, 1], got 0");
  EXPECT_EQ(error_of("f(density=1.5, count=1)"), "f: density must be in (0, 1], got 1.5");
  EXPECT_EQ(error_of("f(count=0)"), "f: count must be at least 1, got 0");
  EXPECT_EQ(error_of("f(count=1, marks=[1, -1])"), "f: marks must be at least 0, got -1");
}

TEST(Args, RejectsUnknownNamesAndSuggestsClosest) {
  EXPECT_EQ(error_of("f(count=1, densty=1)"), "f: unknown parameter 'densty', did you mean 'density'?");
  EXPECT_EQ(error_of("f(count=1, zebra=1)"),
            "f: unknown parameter 'zebra'; known: density, count, fast, path, mode, marks, then");
  EXPECT_EQ(error_of("f(count=1, mode=rong)"),
            "f: 'rong' is not a valid value for mode, did you mean 'ring'?");
  EXPECT_EQ(error_of("f(count=1, mode=sideways)"),
            "f: 'sideways' is not a valid value for mode; known: direct, ring");
}

TEST(Args, RejectsMissingDuplicateAndExtraArguments) {
  EXPECT_EQ(error_of("f"), "f: missing required argument count (Number of items); write f(count=...)");
  EXPECT_EQ(error_of("f(count=1, count=2)"), "f: count (parameter 2) is given twice");
  EXPECT_EQ(error_of("f(0.5, density=0.5, count=1)"), "f: density (parameter 1) is given twice");
  EXPECT_EQ(error_of("f(count=1, 0.5)"),
            "f(count=1, 0.5): positional argument 0.5 follows a keyword argument; pass it by name");
  EXPECT_EQ(error_of("f(0.5, 1, true, a, ring, [1], g, 8)"), "f: unexpected argument 8 (takes at most 7)");
}

TEST(Args, RejectsArgumentsIfThereAreNoParameters) {
  Args args(parse_spec("never(x=1)"));
  try {
    args.reject_unused();
    FAIL();
  } catch (const RuntimeError& error) {
    EXPECT_STREQ(error.what(), "never: takes no parameters, got x");
  }
}

TEST(Args, IntrospectionRecordsEveryParameter) {
  Args args = Args::for_introspection("f");
  const AllTypes all = read(args);
  EXPECT_EQ(all.count, 1) << "a required parameter evaluates to the smallest valid value";
  ASSERT_EQ(args.parameters().size(), 7u);
  const Parameter& density = args.parameters()[0];
  EXPECT_EQ(density.name, "density");
  EXPECT_EQ(density.type, "number");
  EXPECT_EQ(density.default_value, "0.5");
  EXPECT_EQ(density.help, "Fraction to keep");
  EXPECT_EQ(args.parameters()[1].default_value, "") << "required parameters have no default";
  EXPECT_EQ(args.parameters()[4].help, "Routing mode (direct | ring)");
  EXPECT_EQ(args.parameters()[5].default_value, "[1, 2]");
  EXPECT_EQ(args.parameters()[6].default_value, "every(6)");
}

TEST(Args, IntrospectionReturnsValidValuesForRequiredParameters) {
  for (const Range range : {Range{}, at_least(3), greater_than(0), between(2, 5), positive_fraction(),
                            proper_fraction(), Range{.high = -4}}) {
    Args args = Args::for_introspection("f");
    EXPECT_TRUE(range.contains(args.number("x", required, "any", range))) << range.to_string();
  }
}

TEST(Range, FormatsItsBounds) {
  EXPECT_EQ(positive_fraction().to_string(), "in (0, 1]");
  EXPECT_EQ(proper_fraction().to_string(), "in [0, 1)");
  EXPECT_EQ(at_least(1).to_string(), "at least 1");
  EXPECT_EQ(greater_than(0).to_string(), "greater than 0");
  EXPECT_EQ((Range{.high = 3}.to_string()), "at most 3");
}

}  // namespace
}  // namespace tacit::args_test
