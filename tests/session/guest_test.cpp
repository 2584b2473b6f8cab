#include <gtest/gtest.h>

#include <algorithm>
#include <regex>
#include <sstream>

#include "harness.h"
#include "launched.h"
#include "places.h"

namespace tacit::guest_test {
namespace {

std::string said_by(const std::string& program) {
  Launched job({"-n", "4"}, program);
  EXPECT_EQ(job.code(), 0) << job.err();
  return job.out();
}

// Returns the sorted digest lines, one per recipe and rank.
std::vector<std::string> ends_of(const std::string& said) {
  const std::regex end("[a-z0-9-]+ rank [0-3]: [0-9a-f]{16}");
  std::vector<std::string> lines;
  for (std::sregex_iterator one(said.begin(), said.end(), end), last; one != last; ++one)
    lines.push_back(one->str());
  std::sort(lines.begin(), lines.end());
  return lines;
}

// With push-sum, the external loop updates the debiased model while the built-in trainer updates its
// numerator. The results agree up to rounding.
void expect_the_models_of_push_sum(const std::string& said) {
  const test::Result expected =
      test::play({test::shortened("sgp-push"), test::exact_task, "sim(nodes=4)", 40});
  for (std::size_t rank = 0; rank < 4; ++rank) {
    const std::string begin = fmt::format("sgp-push model {}: ", rank);
    ASSERT_NE(said.find(begin), std::string::npos);
    std::istringstream numbers(said.substr(said.find(begin) + begin.size()));
    for (const float numerator : expected.parameters[rank]) {
      double x = 0;
      numbers >> x;
      EXPECT_NEAR(x, numerator / expected.mass[rank], 1e-5);
    }
  }
}

TEST(ExternalTrainingLoop, MatchesBuiltInTrainerBitwise) {
  const auto is_push = [](const std::string& line) { return line.starts_with("sgp-push"); };
  std::vector<std::string> expected = ends_of(said_by(test::law_node() + " tcp"));
  const std::string said = said_by(test::guest_node());
  std::vector<std::string> found = ends_of(said);
  std::erase_if(expected, is_push);
  std::erase_if(found, is_push);
  EXPECT_GT(expected.size(), 100U);
  EXPECT_EQ(found, expected);
  expect_the_models_of_push_sum(said);
}

}  // namespace
}  // namespace tacit::guest_test
