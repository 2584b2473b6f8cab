#include <fmt/format.h>

#include "bench/benchmark.h"
#include "bench/net/links.h"

namespace tacit::bench {
namespace {

struct AllReduceCase {
  std::size_t bytes;
  double gloo_target;  // target speedup over Gloo
  double mpi_target;   // target speedup over MPI; 0 skips the comparison
};

// Returns a side that fails if a host sends fewer than `bytes` per round.
Side with_traffic_check(EmulatedHosts& hosts, const JobSide& side, double bytes) {
  return [&hosts, side, bytes] { return hosts.require_traffic(bytes * side.rounds(), side); };
}

void add_link_limit(Row& row, const EmulatedHosts& hosts, double bytes) {
  const double speed = bytes / row.stats.second_s;
  const double limit = hosts.rate() > 0 ? hosts.rate() : hosts.goodput();
  row.limit_fraction = speed / limit;
  row.limit = fmt::format("of {:.4g} MB/s, {} (single TCP stream: {:.4g})", limit / 1e6,
                          hosts.rate() > 0 ? "the link rate" : "the stream rate", hosts.goodput() / 1e6);
}

// Compares tacit's all-reduce with that of `baseline`, which is "Gloo" or "MPI".
Row all_reduce_row(EmulatedHosts& hosts, const std::string& prefix, std::size_t bytes,
                   const std::string& baseline, double target, const MeasureOptions& options) {
  const bool is_gloo = baseline == "Gloo";
  const double sent = 2.0 * (hosts.count() - 1) / hosts.count() * static_cast<double>(bytes);  // per host
  const JobSide other(hosts.job(is_gloo ? "GLOO" : "MPI"), "mean", bytes, options);
  const JobSide tacit(hosts.job("TACIT"), "mean", bytes, options);
  Row row{fmt::format("{} mean {}/{}", prefix, size_text(bytes), baseline), {.at_least = target}};
  row.stats = measure_pairs(is_gloo ? with_traffic_check(hosts, other, sent) : other,
                            with_traffic_check(hosts, tacit, sent), options);
  if (is_gloo) add_link_limit(row, hosts, sent);
  row.note =
      fmt::format("{:.4g} ms, {} {:.4g} ms", 1e3 * row.stats.second_s, baseline, 1e3 * row.stats.first_s);
  return row;
}

// Compares a gossip round with sending the same bytes over one TCP stream.
Row gossip_row(EmulatedHosts& hosts, const std::string& prefix, std::size_t bytes,
               const MeasureOptions& options) {
  const auto sent = static_cast<double>(bytes);
  const JobSide tacit(hosts.job("TACIT"), "gossip", bytes, options);
  Row row{fmt::format("{} gossip {}/stream", prefix, size_text(bytes)), {.at_least = 0.9}};
  row.stats =
      measure_pairs([&] { return sent / hosts.goodput(); }, with_traffic_check(hosts, tacit, sent), options);
  add_link_limit(row, hosts, sent);
  row.note = fmt::format("{:.4g} ms", 1e3 * row.stats.second_s);
  return row;
}

std::vector<Row> on_links(EmulatedHosts& hosts, const std::string& rate,
                          const std::vector<AllReduceCase>& test_cases, MeasureOptions options) {
  options.network = true;
  hosts.set_rate(rate);
  const std::string prefix = fmt::format("tcp n={} {}", hosts.count(), rate == "none" ? "no limit" : rate);
  std::vector<Row> rows;
  for (const auto& [bytes, gloo_target, mpi_target] : test_cases) {
    if (options.quick && bytes > mib) continue;
    rows.push_back(all_reduce_row(hosts, prefix, bytes, "Gloo", gloo_target, options));
    if (mpi_target > 0) rows.push_back(all_reduce_row(hosts, prefix, bytes, "MPI", mpi_target, options));
  }
  if (hosts.rate() > 0 && hosts.count() > 2) rows.push_back(gossip_row(hosts, prefix, 4 * mib, options));
  return rows;
}

std::vector<Row> net_tcp_slow(const MeasureOptions& options) {
  EmulatedHosts hosts(4, {"TACIT", "GLOO"});
  return on_links(hosts, "100mbit", {{mib, 0.99, 0}, {16 * mib, 0.99, 0}}, options);
}

std::vector<Row> net_tcp(const MeasureOptions& options) {
  EmulatedHosts hosts(4, {"TACIT", "GLOO", "MPI"});
  return on_links(hosts, "1gbit", {{4 * kib, 10, 1}, {mib, 0.99, 0}, {16 * mib, 0.99, 0}}, options);
}

std::vector<Row> net_tcp_fast(const MeasureOptions& options) {
  EmulatedHosts hosts(2, {"TACIT", "GLOO"});
  std::vector<Row> rows = on_links(hosts, "10gbit", {{16 * mib, 1.5, 0}}, options);
  for (Row& row : on_links(hosts, "none", {{mib, 1.3, 0}, {16 * mib, 1.3, 0}}, options)) rows.push_back(row);
  return rows;
}

const Registration tcp_benchmarks{
    {"net-tcp-100", "Four hosts with 100 Mbit/s links vs. Gloo", net_tcp_slow},
    {"net-tcp-1000", "Four hosts with 1 Gbit/s links vs. Gloo and MPI", net_tcp},
    {"net-tcp-fast", "Two hosts with fast links vs. Gloo", net_tcp_fast}};

}  // namespace
}  // namespace tacit::bench
