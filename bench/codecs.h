// The parts of the `codecs` benchmark.
#pragma once

#include <string>
#include <vector>

#include "bench/benchmark.h"
#include "bench/traffic.h"
#include "kernels/buffer.h"

namespace tacit::bench {

// Inputs shared by all parts. `x` is in huge pages.
struct CodecInputs {
  ConstVec x;
  Traffic& traffic;
  const MeasureOptions& effort;
};

// The minimum memory traffic of a codec, in one or two passes, and the target fraction of that speed.
struct Limit {
  Pass first, second;
  double target;
};
// Measures the time of the minimum memory traffic divided by tacit's time.
Row against_bandwidth(const std::string& name, const Limit& limit, const Side& tacit_side,
                      const CodecInputs& inputs);
double bytes_per_element(const Limit& limit);  // per element

std::vector<Row> baseline_rows(const CodecInputs& inputs);
std::vector<Row> error_feedback_rows(const CodecInputs& inputs);
std::vector<Row> decode_rows(const CodecInputs& inputs);

}  // namespace tacit::bench
