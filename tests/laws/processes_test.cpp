// For every recipe, multi-process backends must match the single-process backends bitwise.
#include <fmt/core.h>
#include <gmock/gmock.h>

#include <algorithm>
#include <fstream>
#include <sstream>

#include "job.h"
#include "places.h"

namespace tacit::test::processes_laws {
namespace {

std::vector<std::string> sorted_lines(std::istream& text) {
  std::vector<std::string> lines;
  for (std::string line; std::getline(text, line);) lines.push_back(line);
  std::sort(lines.begin(), lines.end());
  return lines;
}

std::vector<std::string> played(const std::string& world, int processes) {
  Job job({test::law_node(), world}, processes);
  job.start();
  const std::vector<Ran> all = job.finish(240);
  std::stringstream said;
  for (const Ran& one : all) {
    EXPECT_EQ(one.code, 0) << world << ": " << one.err;
    said << one.out;
  }
  return sorted_lines(said);
}

// Each file is the output of `law_node "sim(nodes=N)" | grep rank`. Update these files only in a separate
// commit that explains why the results changed.
class KnownModels : public testing::TestWithParam<int> {};

TEST_P(KnownModels, MatchForEveryRecipe) {
  std::ifstream file(test::source(fmt::format("/tests/golden/models-{}.txt", GetParam())));
  const std::vector<std::string> known = sorted_lines(file);
  EXPECT_GT(known.size(), 30U);
  for (const char* world : {"sim", "threads"}) {
    std::vector<std::string> found = played(fmt::format("{}(nodes={})", world, GetParam()), 1);
    std::erase_if(found, [](const std::string& line) { return line.find(" rank ") == std::string::npos; });
    EXPECT_EQ(found, known) << world;
  }
}

INSTANTIATE_TEST_SUITE_P(Sizes, KnownModels, testing::Values(1, 4, 8));

class ManyProcesses : public testing::TestWithParam<int> {};

TEST_P(ManyProcesses, AreBitwiseIdenticalOverTcpForEveryRecipe) {
  const int n = GetParam();
  const auto expected = played(fmt::format("threads(nodes={})", n), 1);
  EXPECT_GT(expected.size(), 100U);
  EXPECT_EQ(played("tcp", n), expected);
  if (n == 3) {
    EXPECT_EQ(played("tcp(streams=3)", n), expected);
  }
}

INSTANTIATE_TEST_SUITE_P(Sizes, ManyProcesses, testing::Values(1, 2, 3, 4, 5, 8));

}  // namespace
}  // namespace tacit::test::processes_laws
