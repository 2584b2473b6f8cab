// Runs small training jobs in tests and returns every node's final state.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "session/sample.h"
#include "runner/run.h"

namespace tacit::test {

// The name of an additional, unregistered task whose results are bitwise identical on every platform.
inline constexpr const char* exact_task = "exact";
std::unique_ptr<Task> make_task(const std::string& text);

struct Case {
  std::string recipe;  // TOML
  std::string task = "quadratic(dim=12)";
  std::string world = "sim(nodes=4)";
  long steps = 20;
  long sample = 0;  // see RunOptions
  std::string folder = "", resume = "";
  long save = 0;
};

struct Result {
  std::vector<std::vector<float>> parameters;  // per node
  std::vector<double> mass;
  std::vector<Traffic> traffic;
  std::vector<Sample> samples;
  Summary summary;
};

// `observer` is called after each phase of every trainer. Raising `stop` ends the run.
using Watch = std::function<void(int rank, Trainer& trainer)>;
Result play(const Case& given, const Watch& watch = {}, StopFlag* stop = nullptr);

// Like run_case, but on the given backend instead of the one in the case. Records only this process's nodes.
Result play_in(World& world, const Case& given, const Watch& watch = {}, StopFlag* stop = nullptr);

// Return the names of the built-in recipes, and one recipe with its periods shortened for 40-step runs.
std::vector<std::string> recipe_names();
std::string shortened(const std::string& name);

// Returns the bit patterns of all parameters, in rank order.
std::vector<unsigned> bits(const Result& result);

// Returns the largest parameter difference, relative to the largest parameter.
double relative_gap(const Result& a, const Result& b);

}  // namespace tacit::test
