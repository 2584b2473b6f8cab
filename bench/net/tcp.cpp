#include <fmt/format.h>

#include "base/error.h"
#include "bench/net/links.h"

namespace tacit::bench {
namespace {

struct AllReduceCase {
  std::size_t bytes;
  double target;      // target speedup over Gloo
  double target_mpi;  // target speedup over MPI; 0 skips the comparison
};

// Returns the bytes that each host must send in an all-reduce.
double all_reduce_bytes(std::size_t bytes, int count) {
  return 2.0 * (count - 1) / count * static_cast<double>(bytes);
}

Row named_row(const EmulatedHosts& hosts, const std::string& rate, const std::string& label) {
  Row row;
  row.name = fmt::format("tcp n={} {} {}", hosts.count(), rate == "none" ? "no limit" : rate, label);
  return row;
}

void add_link_limit(Row& row, const EmulatedHosts& hosts, double bytes) {
  const double speed = bytes / row.stats.second_s;
  const double limit = hosts.rate() > 0 ? hosts.rate() : hosts.goodput();
  row.limit_fraction = speed / limit;
  row.limit = fmt::format("of {:.4g} MB/s, {} (single TCP stream: {:.4g})", limit / 1e6,
                          hosts.rate() > 0 ? "the link rate" : "the stream rate", hosts.goodput() / 1e6);
}

Row mean_row(EmulatedHosts& hosts, const std::string& rate, const AllReduceCase& test_case,
             const MeasureOptions& options) {
  Row row = named_row(hosts, rate, "mean " + size_text(test_case.bytes) + "/Gloo");
  const Transfer task{"mean", test_case.bytes};
  const double expected_bytes = all_reduce_bytes(test_case.bytes, hosts.count());
  const Side gloo = hosts.with_traffic_check(JobSide(hosts.job("GLOO"), task, options), expected_bytes);
  const Side tacit = hosts.with_traffic_check(JobSide(hosts.job("TACIT"), task, options), expected_bytes);
  row.stats = measure_pairs(gloo, tacit, options);
  row.target = {Target::Side::at_least, test_case.target};
  add_link_limit(row, hosts, expected_bytes);
  row.note = fmt::format("{:.4g} ms, Gloo {:.4g} ms", 1e3 * row.stats.second_s, 1e3 * row.stats.first_s);
  return row;
}

Row mean_row_mpi(EmulatedHosts& hosts, const std::string& rate, const AllReduceCase& test_case,
                 const MeasureOptions& options) {
  Row row = named_row(hosts, rate, "mean " + size_text(test_case.bytes) + "/MPI");
  const Transfer task{"mean", test_case.bytes};
  const Side tacit = hosts.with_traffic_check(JobSide(hosts.job("TACIT"), task, options),
                                              all_reduce_bytes(test_case.bytes, hosts.count()));
  row.stats = measure_pairs(JobSide(hosts.job("MPI"), task, options), tacit, options);
  row.target = {Target::Side::at_least, test_case.target_mpi};
  row.note = fmt::format("{:.4g} ms, MPI {:.4g} ms", 1e3 * row.stats.second_s, 1e3 * row.stats.first_s);
  return row;
}

// Compares a gossip round with sending the same bytes over one TCP stream.
Row gossip_row(EmulatedHosts& hosts, const std::string& rate, std::size_t bytes,
               const MeasureOptions& options) {
  Row row = named_row(hosts, rate, "gossip " + size_text(bytes) + "/stream");
  const auto sent = static_cast<double>(bytes);
  const Side tacit = hosts.with_traffic_check(JobSide(hosts.job("TACIT"), {"gossip", bytes}, options), sent);
  row.stats = measure_pairs([&] { return Timing{sent / hosts.goodput()}; }, tacit, options);
  row.target = {Target::Side::at_least, 0.9};
  add_link_limit(row, hosts, sent);
  row.note = fmt::format("{:.4g} ms", 1e3 * row.stats.second_s);
  return row;
}

std::vector<Row> on_links(EmulatedHosts& hosts, const std::string& rate,
                          const std::vector<AllReduceCase>& test_cases, const MeasureOptions& base_options) {
  MeasureOptions options = base_options;
  options.network = true;
  hosts.set_rate(rate);
  std::vector<Row> rows;
  for (const AllReduceCase& test_case : test_cases) {
    if (options.quick && test_case.bytes > mib) continue;
    rows.push_back(mean_row(hosts, rate, test_case, options));
    if (test_case.target_mpi > 0) rows.push_back(mean_row_mpi(hosts, rate, test_case, options));
  }
  if (hosts.rate() > 0 && hosts.count() > 2) rows.push_back(gossip_row(hosts, rate, 4 * mib, options));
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
