#include <fmt/format.h>

#include "base/error.h"
#include "bench/net/links.h"

namespace tacit::bench {
namespace {

struct Average {
  std::size_t bytes;
  double aim;      // target speedup over Gloo
  double aim_mpi;  // target speedup over MPI; 0 skips the comparison
};

// Returns the bytes that each host must send in an all-reduce.
double bytes_of_mean(std::size_t bytes, int count) {
  return 2.0 * (count - 1) / count * static_cast<double>(bytes);
}

Row begun(const LinkedHosts& hosts, const std::string& rate, const std::string& what) {
  Row row;
  row.name = fmt::format("tcp n={} {} {}", hosts.count(), rate == "none" ? "no limit" : rate, what);
  return row;
}

void tell_limit(Row& row, const LinkedHosts& hosts, double bytes) {
  const double speed = bytes / row.verdict.second_s;
  const double limit = hosts.rate() > 0 ? hosts.rate() : hosts.goodput();
  row.share = speed / limit;
  row.limit = fmt::format("of {:.4g} MB/s, {} (single TCP stream: {:.4g})", limit / 1e6,
                          hosts.rate() > 0 ? "the link rate" : "the stream rate", hosts.goodput() / 1e6);
}

Row mean_row(LinkedHosts& hosts, const std::string& rate, const Average& quantity, const Effort& effort) {
  Row row = begun(hosts, rate, "mean " + size_text(quantity.bytes) + "/Gloo");
  const Task task{"mean", quantity.bytes};
  const double counted = bytes_of_mean(quantity.bytes, hosts.count());
  const Side gloo = hosts.counted(JobSide(hosts.job("GLOO"), task, effort), counted);
  const Side tacit = hosts.counted(JobSide(hosts.job("TACIT"), task, effort), counted);
  row.verdict = duel(gloo, tacit, effort);
  row.aim = {Aim::Side::at_least, quantity.aim};
  tell_limit(row, hosts, counted);
  row.note = fmt::format("{:.4g} ms, Gloo {:.4g} ms", 1e3 * row.verdict.second_s, 1e3 * row.verdict.first_s);
  return row;
}

Row mean_row_mpi(LinkedHosts& hosts, const std::string& rate, const Average& quantity, const Effort& effort) {
  Row row = begun(hosts, rate, "mean " + size_text(quantity.bytes) + "/MPI");
  const Task task{"mean", quantity.bytes};
  const Side tacit =
      hosts.counted(JobSide(hosts.job("TACIT"), task, effort), bytes_of_mean(quantity.bytes, hosts.count()));
  row.verdict = duel(JobSide(hosts.job("MPI"), task, effort), tacit, effort);
  row.aim = {Aim::Side::at_least, quantity.aim_mpi};
  row.note = fmt::format("{:.4g} ms, MPI {:.4g} ms", 1e3 * row.verdict.second_s, 1e3 * row.verdict.first_s);
  return row;
}

// Compares a gossip round with sending the same bytes over one TCP stream.
Row gossip_row(LinkedHosts& hosts, const std::string& rate, std::size_t bytes, const Effort& effort) {
  Row row = begun(hosts, rate, "gossip " + size_text(bytes) + "/stream");
  const auto sent = static_cast<double>(bytes);
  const Side tacit = hosts.counted(JobSide(hosts.job("TACIT"), {"gossip", bytes}, effort), sent);
  row.verdict = duel([&] { return Timing{sent / hosts.goodput()}; }, tacit, effort);
  row.aim = {Aim::Side::at_least, 0.9};
  tell_limit(row, hosts, sent);
  row.note = fmt::format("{:.4g} ms", 1e3 * row.verdict.second_s);
  return row;
}

std::vector<Row> on_links(LinkedHosts& hosts, const std::string& rate, const std::vector<Average>& quantities,
                          const Effort& given) {
  Effort effort = given;
  effort.network = true;
  hosts.set_rate(rate);
  std::vector<Row> rows;
  for (const Average& quantity : quantities) {
    if (effort.quick && quantity.bytes > mib) continue;
    rows.push_back(mean_row(hosts, rate, quantity, effort));
    if (quantity.aim_mpi > 0) rows.push_back(mean_row_mpi(hosts, rate, quantity, effort));
  }
  if (hosts.rate() > 0 && hosts.count() > 2) rows.push_back(gossip_row(hosts, rate, 4 * mib, effort));
  return rows;
}


std::vector<Row> net_tcp_slow(const Effort& effort) {
  LinkedHosts hosts(4, {"TACIT", "GLOO"});
  return on_links(hosts, "100mbit", {{mib, 0.99, 0}, {16 * mib, 0.99, 0}}, effort);
}

std::vector<Row> net_tcp(const Effort& effort) {
  LinkedHosts hosts(4, {"TACIT", "GLOO", "MPI"});
  return on_links(hosts, "1gbit", {{4 * kib, 10, 1}, {mib, 0.99, 0}, {16 * mib, 0.99, 0}}, effort);
}

std::vector<Row> net_tcp_fast(const Effort& effort) {
  LinkedHosts hosts(2, {"TACIT", "GLOO"});
  std::vector<Row> rows = on_links(hosts, "10gbit", {{16 * mib, 1.5, 0}}, effort);
  for (Row& row : on_links(hosts, "none", {{mib, 1.3, 0}, {16 * mib, 1.3, 0}}, effort)) rows.push_back(row);
  return rows;
}

const Registration tcp_benchmarks{
{"net-tcp-100", "Four hosts with 100 Mbit/s links vs. Gloo", net_tcp_slow},
{"net-tcp-1000", "Four hosts with 1 Gbit/s links vs. Gloo and MPI", net_tcp},
{"net-tcp-fast", "Two hosts with fast links vs. Gloo", net_tcp_fast}};

}  // namespace
}  // namespace tacit::bench
