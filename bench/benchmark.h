// The benchmark registry and result rows of `tacit_bench`.
#pragma once

#include <initializer_list>
#include <string>
#include <string_view>
#include <vector>

#include "bench/paired.h"

namespace tacit::bench {

// A lower bound on a speedup (baseline time / tacit time) or an upper bound on a slowdown (tacit time /
// limit). 0 means no bound.
struct Target {
  double at_least = 0, at_most = 0;
};

// One row of the result table.
struct Row {
  std::string name;
  Target target = {};
  PairedStats stats = {};
  double limit_fraction = 0;  // of the hardware limit; 0 if unknown
  std::string limit = {};     // describes the limit, measured in the same run
  std::string note = {};
  std::string details = {};  // baseline tuning results; JSON only
  std::string error = {};    // why there is no ratio, such as mismatched outputs
};

struct Benchmark {
  std::string_view name;
  std::string_view description;
  std::vector<Row> (*run)(const MeasureOptions& options);
};

// Registers benchmarks with `tacit_bench`. Define one at namespace scope.
struct Registration {
  Registration(std::initializer_list<Benchmark> added);
};

}  // namespace tacit::bench
