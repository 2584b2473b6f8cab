#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>

#include "bench/codec_baselines.h"
#include "bench/codec_runner.h"
#include "bench/codecs.h"
#include "bench/output_check.h"
#include "kernels/ops.h"

namespace tacit::bench {
namespace {

enum class CodecOperation : unsigned char {
  encode,
  round_trip,  // encode, then decode into the vector
  norm,        // compute the L2 norm; no codec
};

// A codec benchmark. Targets are speedups over a baseline; 0 means no target.
struct CodecCase {
  const char* name;  // prefix of the baselines' names
  const char* codec;
  CodecOperation operation;
  MatchKind match;
  Limit limit;
  double tuned, library;
};

constexpr CodecCase codec_cases[] = {
    {"two_means",
     "two_means",
     CodecOperation::encode,
     MatchKind::floats,
     {Pass::read, Pass::none, 0.85},
     8,
     30},
    {"residual",
     "two_means",
     CodecOperation::round_trip,
     MatchKind::floats,
     {Pass::read, Pass::update, 0.85},
     5,
     25},
    {"sign", "sign", CodecOperation::encode, MatchKind::scale, {Pass::read, Pass::none, 0.85}, 1.7, 0},
    {"bf16", "bf16", CodecOperation::encode, MatchKind::bits, {Pass::halve, Pass::none, 0.85}, 1.5, 0},
    {"topk-1%",
     "topk(density=0.01)",
     CodecOperation::encode,
     MatchKind::bits,
     {Pass::read, Pass::none, 0.35},
     2.5,
     30},
    {"topk-0.1%",
     "topk(density=0.001)",
     CodecOperation::encode,
     MatchKind::bits,
     {Pass::read, Pass::none, 0.75},
     3.5,
     50},
    {"qsgd",
     "qsgd(bits=8)",
     CodecOperation::encode,
     MatchKind::levels,
     {Pass::quarter, Pass::none, 0.5},
     4,
     10},
    {"norm", "dense", CodecOperation::norm, MatchKind::floats, {Pass::read, Pass::none, 0}, 0.97, 0},
};

// The means that are decoded when the residual case is checked. Must match codec_numpy.py.
constexpr std::array<float, 2> received_means = {0.5F, -0.25F};

Bytes bytes_of_floats(ConstVec values) {
  Bytes bytes(values.size_bytes());
  std::memcpy(bytes.data(), values.data(), bytes.size());
  return bytes;
}

// tacit's implementation of a case.
class TacitCodec {
 public:
  TacitCodec(const CodecCase& test_case, const CodecInputs& inputs)
      : operation_(test_case.operation),
        input_(inputs.x),
        pages_(input_.size_bytes()),
        runner_(test_case.codec, x()) {
    std::copy(input_.begin(), input_.end(), x().begin());
  }

  void run() {
    switch (operation_) {
      case CodecOperation::encode: return runner_.encode();
      case CodecOperation::round_trip: return runner_.round_trip(x());
      case CodecOperation::norm: norm_ = static_cast<float>(std::sqrt(host_ops().dot(buffer(), buffer())));
    }
  }

  Bytes message() {
    run();
    if (operation_ == CodecOperation::encode) return runner_.message();
    if (operation_ == CodecOperation::norm) return bytes_of_floats({&norm_, 1});
    runner_.decode(bytes_of_floats(received_means), x());
    const Bytes result = bytes_of_floats(x());
    std::copy(input_.begin(), input_.end(), x().begin());
    return result;
  }

 private:
  [[nodiscard]] Vec x() const { return {pages_.floats(), input_.size()}; }
  [[nodiscard]] Buffer buffer() const { return {pages_.floats(), input_.size()}; }

  CodecOperation operation_;
  ConstVec input_;
  HugePages pages_;  // a copy of the input, modified by a round trip
  CodecRunner runner_;
  float norm_ = 0;
};

Row baseline_row(const std::string& baseline, const CodecCase& test_case, TacitCodec& codec,
                 CodecBaselines& baselines, const CodecInputs& inputs) {
  Row row;
  row.name = baseline;
  const bool is_library = baseline.find("/library") != std::string::npos;
  const double target = is_library ? test_case.library : test_case.tuned;
  if (target > 0) row.target = {Target::Side::at_least, target};
  const std::string tuning = inputs.effort.quick ? "" : baselines.tune(baseline);
  row.error = find_mismatch(test_case.match, codec.message(), baselines.message(baseline), inputs.x);
  if (!row.error.empty()) return row;
  row.stats = measure_pairs(baselines.side(baseline, inputs.effort),
                            repeated([&] { codec.run(); }, inputs.effort), inputs.effort);
  row.note = fmt::format("{:.2f} ms, baseline {:.2f}", 1e3 * row.stats.second_s, 1e3 * row.stats.first_s);
  if (!tuning.empty()) row.note += " " + tuning;
  return row;
}

// Records the largest speedup over the baseline that memory bandwidth allows.
void add_bandwidth_bound(Row& row, const Row& bandwidth) {
  if (!row.error.empty()) return;
  const double limit_s = bandwidth.stats.first_s, allowed = row.stats.first_s / limit_s;
  row.limit_fraction = limit_s / row.stats.second_s;
  row.limit = fmt::format("of memory bandwidth, which allows a speedup of {:.2f}", allowed);
  if (allowed < row.target.ratio) row.limit += ": the target is unreachable";
}

}  // namespace

std::vector<Row> baseline_rows(const CodecInputs& inputs) {
  CodecBaselines baselines(inputs.x);
  std::vector<Row> rows;
  for (const CodecCase& test_case : codec_cases) {
    TacitCodec codec(test_case, inputs);
    const Side side = repeated([&] { codec.run(); }, inputs.effort);
    const Row bandwidth = against_bandwidth(test_case.name, test_case.limit, side, inputs);
    rows.push_back(bandwidth);
    for (const std::string& baseline : baselines.names_for(test_case.name)) {
      rows.push_back(baseline_row(baseline, test_case, codec, baselines, inputs));
      add_bandwidth_bound(rows.back(), bandwidth);
    }
  }
  if (!baselines.missing().empty())
    rows.front().note += "; PyTorch baselines skipped: " + baselines.missing();
  return rows;
}

}  // namespace tacit::bench
