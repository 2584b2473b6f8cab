#include "bench/codecs.h"

#include <fmt/format.h>

#include "base/key.h"
#include "bench/load.h"
#include "kernels/normals.h"

namespace tacit::bench {

double bytes_per_element(const Limit& limit) {
  return bytes_per_element(limit.first) + bytes_per_element(limit.second);
}

Row against_bandwidth(const std::string& name, const Limit& limit, const Side& tacit_side,
                      const CodecInputs& inputs) {
  const auto move_bytes = [&] {
    inputs.traffic.move(limit.first);
    inputs.traffic.move(limit.second);
  };
  Row row;
  row.name = name + "/bandwidth";
  row.stats = measure_pairs(repeated(move_bytes, inputs.effort), tacit_side, inputs.effort);
  if (limit.target > 0) row.target = {Target::Side::at_least, limit.target};
  const PairedStats& v = row.stats;
  const double size = static_cast<double>(inputs.x.size());
  row.note =
      fmt::format("{:.2f} ms, {:.1f} GB/s of input; moving {} bytes per element takes {:.2f} ms, {:.1f} GB/s",
                  1e3 * v.second_s, 4e-9 * size / v.second_s, bytes_per_element(limit), 1e3 * v.first_s,
                  1e-9 * bytes_per_element(limit) * size / v.first_s);
  return row;
}

namespace {

std::vector<Row> codec_speed(const MeasureOptions& effort) {
  const std::size_t size = effort.quick ? std::size_t{1} << 20 : std::size_t{25} << 20;
  const ScopedAffinity pinned(1);
  HugePages pages(sizeof(float) * size);
  const Vec x(pages.floats(), size);
  kernels::normals(Key(1), 0, x);
  Traffic traffic(size);
  const CodecInputs inputs{x, traffic, effort};
  std::vector<Row> rows;
  for (const auto part : {baseline_rows, error_feedback_rows, decode_rows}) {
    for (Row& row : part(inputs)) rows.push_back(std::move(row));
  }
  return rows;
}

const Registration codecs_benchmark{
    {"codecs", "Codecs on 100 MiB vs. NumPy, PyTorch and memory bandwidth", codec_speed}};

}  // namespace
}  // namespace tacit::bench
