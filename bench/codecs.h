// The parts of the `codecs` benchmark.
#pragma once

#include <string>
#include <vector>

#include "bench/comparison.h"
#include "bench/traffic.h"
#include "math/buffer.h"

namespace tacit::bench {

// Inputs shared by all parts. `x` is in huge pages.
struct Ground {
  ConstVec x;
  Traffic& traffic;
  const Effort& effort;
};

// The minimum memory traffic of a codec, in one or two passes, and the target fraction of that speed.
struct Limit {
  Pass first, second;
  double aim;
};
// Measures the time of the minimum memory traffic divided by tacit's time.
Row against_bandwidth(const std::string& name, const Limit& limit, const Side& ours, const Ground& ground);
double bytes_of(const Limit& limit);  // per element

std::vector<Row> against_peers(const Ground& ground);
std::vector<Row> with_memory(const Ground& ground);
std::vector<Row> reading(const Ground& ground);

}  // namespace tacit::bench
