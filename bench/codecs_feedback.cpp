#include <fmt/format.h>

#include "bench/codec_runner.h"
#include "bench/codecs.h"

namespace tacit::bench {
namespace {

struct FeedbackCase {
  const char* name;
  const char* codec;
  Limit limit;  // for encoding with error feedback
};

// The sign codec needs the mean magnitude of the whole vector before it can update the residual, which takes
// a second pass.
constexpr FeedbackCase feedback_cases[] = {
    {"topk-1%", "topk(density=0.01)", {Pass::add, Pass::none, 0}},
    {"topk-0.1%", "topk(density=0.001)", {Pass::add, Pass::none, 0.85}},
    {"sign", "sign", {Pass::add, Pass::update, 0.85}},
    {"int8", "int8", {Pass::add_quarter, Pass::none, 0.85}},
};

// `limit_s` is the lower bound on the time to encode with error feedback.
Row feedback_overhead(const FeedbackCase& test_case, CodecRunner& with_feedback, double limit_s,
                      const CodecInputs& inputs) {
  Row row;
  row.name = fmt::format("{}+feedback/without", test_case.name);
  row.target = {Target::Side::at_most, 2.0};
  row.error = with_feedback.check_residual();
  if (!row.error.empty()) return row;
  CodecRunner without_feedback(test_case.codec, inputs.x);
  row.stats = measure_pairs(repeated([&] { with_feedback.encode(); }, inputs.effort),
                            repeated([&] { without_feedback.encode(); }, inputs.effort), inputs.effort);
  const PairedStats& v = row.stats;
  row.limit_fraction = limit_s / v.first_s;
  row.limit = fmt::format("of memory bandwidth, which allows {:.2f} at {} bytes per element",
                          limit_s / v.second_s, bytes_per_element(test_case.limit));
  if (limit_s / v.second_s > row.target.ratio) row.limit += ": the target is unreachable";
  row.note = fmt::format("{:.2f} ms with error feedback, {:.2f} without", 1e3 * v.first_s, 1e3 * v.second_s);
  return row;
}

}  // namespace

std::vector<Row> error_feedback_rows(const CodecInputs& inputs) {
  std::vector<Row> rows;
  for (const FeedbackCase& test_case : feedback_cases) {
    CodecRunner with_feedback(test_case.codec, inputs.x, true);
    const Side side = repeated([&] { with_feedback.encode(); }, inputs.effort);
    rows.push_back(
        against_bandwidth(fmt::format("{}+feedback", test_case.name), test_case.limit, side, inputs));
    rows.push_back(feedback_overhead(test_case, with_feedback, rows.back().stats.first_s, inputs));
  }
  return rows;
}

}  // namespace tacit::bench
