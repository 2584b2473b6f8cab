#include "base/registry.h"

#include <gtest/gtest.h>

#include "error_of.h"

namespace tacit::registry_test {
namespace {

struct Fruit {
  std::string_view kind;
  double weight;
};

std::unique_ptr<Fruit> make_apple(Args& args) {
  return std::make_unique<Fruit>(
      Fruit{"apple", args.number("weight", 0.2, "Weight in kilograms", greater_than(0))});
}
std::unique_ptr<Fruit> make_melon(Args& args) {
  return std::make_unique<Fruit>(
      Fruit{"melon", args.number("weight", required, "Weight in kilograms", greater_than(0))});
}

constexpr RegistryEntry<Fruit> items[] = {{"apple", "Grows on trees", make_apple},
                                          {"melon", "Grows on the ground", make_melon}};
constexpr Registry<Fruit> fruits("fruit", items);

std::string error_of(std::string_view text) {
  return test::error_of([&] { return fruits.make(text); });
}

TEST(Registry, ConstructsComponentFromSpec) {
  EXPECT_EQ(fruits.make("apple")->weight, 0.2);
  EXPECT_EQ(fruits.make("melon(3)")->kind, "melon");
  EXPECT_EQ(fruits.make(parse_spec("melon(weight=3)"))->weight, 3);
}

TEST(Registry, RejectsUnknownNamesAndSuggestsClosest) {
  EXPECT_EQ(error_of("aple"), "unknown fruit 'aple', did you mean 'apple'?");
  EXPECT_EQ(error_of("stone"), "unknown fruit 'stone'; known: apple, melon");
  EXPECT_EQ(error_of("apple(wait=1)"), "apple: unknown parameter 'wait'; known: weight");
  EXPECT_EQ(error_of("apple(weigt=1)"), "apple: unknown parameter 'weigt', did you mean 'weight'?");
}

TEST(Registry, ListsNamesAndParameters) {
  EXPECT_EQ(fruits.names(), (std::vector<std::string>{"apple", "melon"}));
  const auto parameters = Registry<Fruit>::parameters(fruits.items()[1]);
  ASSERT_EQ(parameters.size(), 1u);
  EXPECT_EQ(parameters[0].name, "weight");
  EXPECT_EQ(parameters[0].default_value, "");
}

}  // namespace
}  // namespace tacit::registry_test
