// Plays small runs in tests and hands back what every node ended with.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "session/sample.h"
#include "runner/run.h"

namespace tacit::test {

// Beside those of the shelf there is one that ends with the same bits on every system.
inline constexpr const char* exact_task = "exact";
std::unique_ptr<Task> make_task(const std::string& text);

struct Case {
  std::string recipe;  // TOML
  std::string task = "quadratic(dim=12)";
  std::string world = "sim(nodes=4)";
  long steps = 20;
  long sample = 0;  // as RunOptions
  std::string folder = "", resume = "";
  long save = 0;
};

struct Result {
  std::vector<std::vector<float>> parameters;  // of each node
  std::vector<double> mass;
  std::vector<Traffic> traffic;
  std::vector<Sample> samples;
  Summary summary;
};

// `watch` sees every trainer at the end of each of its phases; a raised `stop` ends the run.
using Watch = std::function<void(int rank, Trainer& trainer)>;
Result play(const Case& given, const Watch& watch = {}, StopFlag* stop = nullptr);

// The same in a world of one's own, whatever the case names. Of nodes that other processes play nothing is
// recorded.
Result play_in(World& world, const Case& given, const Watch& watch = {}, StopFlag* stop = nullptr);

// The recipes of the library, and one of them with its periods cut for runs of 40 steps.
std::vector<std::string> recipe_names();
std::string shortened(const std::string& name);

// Bits of all parameters, in rank order.
std::vector<unsigned> bits(const Result& result);

// Largest difference between parameters, relative to the largest parameter.
double relative_gap(const Result& a, const Result& b);

}  // namespace tacit::test
