// The benchmark registry and result rows of `tacit_bench`.
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <initializer_list>
#include <string>
#include <string_view>
#include <vector>

#include "bench/duel.h"

namespace tacit::bench {

// A lower bound on a speedup (baseline time / tacit time) or an upper bound on a slowdown (tacit time /
// limit).
struct Aim {
  enum class Side : unsigned char { at_least, at_most, none } side = Side::none;
  double ratio = 0;
};

// One row of the result table.
struct Row {
  std::string name;
  Verdict verdict;
  Aim aim;
  double share = 0;   // of the hardware limit; 0 if unknown
  std::string limit;  // describes the limit, measured in the same run
  std::string note;
  std::string details;  // baseline tuning results; JSON only
  std::string refusal;  // why there is no ratio, such as mismatched outputs
};

// Returns whether the whole confidence interval meets the target.
bool met(const Row& row);
std::string text(const Row& row);
nlohmann::json json(const Row& row);

struct Comparison {
  std::string_view name;
  std::string_view what;
  std::vector<Row> (*run)(const Effort& effort);
};

// Registers benchmarks with `tacit_bench`. Define one at namespace scope.
struct Registration {
  Registration(std::initializer_list<Comparison> added);
};

}  // namespace tacit::bench
