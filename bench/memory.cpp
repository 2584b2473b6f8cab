#include <fmt/format.h>

#include "bench/benchmark.h"
#include "bench/probe.h"

namespace tacit::bench {
namespace {

// A copy moves twice as many bytes as a read, or three times as many with write allocation.
std::vector<Row> memory(const MeasureOptions& options) {
  std::vector<Row> rows;
  const std::size_t bytes = (options.quick ? std::size_t{64} : std::size_t{256}) << 20;
  for (const int threads : {1, 2}) {
    const ScopedAffinity pinned(threads);
    BandwidthProbe probe(bytes, threads);
    Row row{.name = fmt::format("memory, {} thread{}", threads, threads > 1 ? "s" : "")};
    row.stats = measure_pairs([&] { return probe.copy_s(); }, [&] { return probe.read_s(); }, options);
    const auto rate = [&](double seconds) { return static_cast<double>(bytes) * 1e-9 / seconds; };
    row.note = fmt::format("reads {:.1f} GB/s, copies {:.1f} GB/s, updates two buffers at {:.1f} GB/s each",
                           rate(row.stats.second_s), rate(row.stats.first_s), rate(probe.update_two_s()));
    rows.push_back(row);
  }
  return rows;
}

const Registration memory_benchmark{
    {"memory", "Memory read and copy bandwidth, the basis of the other limits", memory}};

}  // namespace
}  // namespace tacit::bench
