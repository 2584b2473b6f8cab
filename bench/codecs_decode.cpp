#include <fmt/format.h>

#include "base/key.h"
#include "bench/codec_runner.h"
#include "bench/codecs.h"
#include "kernels/normals.h"

namespace tacit::bench {
namespace {

// Repeatedly decodes one top-k message into a vector.
class TopKDecoder {
 public:
  TopKDecoder(double density, ConstVec x)
      : runner_(fmt::format("topk(density={})", density), x), sum_(x.size_bytes()) {
    runner_.encode();
  }

  void run() { runner_.decode(runner_.message(), {sum_.floats(), sum_.count()}); }
  [[nodiscard]] std::size_t entries() const { return runner_.message().size() / 8; }

 private:
  CodecRunner runner_;
  HugePages sum_;
};

Row compare(const std::string& name, TopKDecoder& first, TopKDecoder& second, const MeasureOptions& effort) {
  Row row;
  row.name = name;
  row.stats =
      measure_pairs(repeated([&] { first.run(); }, effort), repeated([&] { second.run(); }, effort), effort);
  const auto ns = [](double seconds, const TopKDecoder& decoder) {
    return 1e9 * seconds / static_cast<double>(decoder.entries());
  };
  row.note = fmt::format("{:.3f} ms for {} entries, {:.3f} ms for {}; {:.1f} and {:.1f} ns per entry",
                         1e3 * row.stats.first_s, first.entries(), 1e3 * row.stats.second_s, second.entries(),
                         ns(row.stats.first_s, first), ns(row.stats.second_s, second));
  return row;
}

}  // namespace

// Checks that decoding is O(k), not O(d). The two ratios would be 10 and 1 for O(k), and 1 and 4 for O(d).
// The targets are in between because nearby entries share pages and cache lines.
std::vector<Row> decode_rows(const CodecInputs& inputs) {
  std::vector<Row> rows;
  TopKDecoder sparse(0.001, inputs.x), denser(0.01, inputs.x);
  rows.push_back(compare("topk decode, 10 times k", denser, sparse, inputs.effort));
  rows.back().target = {Target::Side::at_least, 5};

  const HugePages longer(4 * inputs.x.size_bytes());
  const Vec y(longer.floats(), longer.count());
  kernels::normals(Key(2), 0, y);
  TopKDecoder longer_vector(0.0025, y);
  rows.push_back(compare("topk decode, 4 times d", longer_vector, denser, inputs.effort));
  rows.back().target = {Target::Side::at_most, 2};
  return rows;
}

}  // namespace tacit::bench
