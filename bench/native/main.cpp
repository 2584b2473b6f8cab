// tacit-bench: measures a backend's network, or the speed of mixing vectors in memory.
#include <fmt/core.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <optional>

#include "base/error.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "mix_cost.h"
#include "planner/network_benchmark.h"
#include "runner/table.h"
#include "runner/write_file.h"
#include "simulator/backends.h"

namespace tacit::cli {
namespace {

constexpr std::size_t max_matrix_nodes = 16;

struct BenchFlags {
  RunFlags backend_flags;  // only the flags that select the backend
  NetworkBenchmarkSettings settings;
  std::string sizes = "4..256M";
  std::vector<std::string> mix_sizes = {"256K", "4M", "64M"};
  std::optional<std::string> json;  // output file; empty means standard output
};

// Parses a size such as "64M". Suffixes are powers of 1024.
std::size_t parse_size(const std::string& text) {
  char* end = nullptr;
  const double value = std::strtod(text.c_str(), &end);
  const std::string unit = end;
  const std::size_t power = unit.empty() ? 0 : std::string(" KMG").find(unit);
  if (unit.size() > 1 || power == std::string::npos || !(value >= 1) || value > 1e12) {
    fail("expected a size in bytes with an optional K, M or G suffix, got '{}'", text);
  }
  return static_cast<std::size_t>(std::ldexp(value, 10 * static_cast<int>(power)));
}

// Returns a table with one row per sender and one column per receiver.
Table edge_matrix(const NetworkProfile& profile, const std::string& title, double EdgeCost::*value,
                  double unit) {
  const std::size_t n = profile.hosts.size();
  Table table{{title}, {}};
  for (std::size_t to = 0; to < n; ++to) table.header.push_back(fmt::format("to {}", to));
  for (std::size_t from = 0; from < n; ++from) {
    table.rows.push_back({fmt::format("from {} ({})", from, profile.hosts[from])});
    table.rows.back().resize(n + 1);
  }
  for (const EdgeCost& edge : profile.edges) {
    table.rows[static_cast<std::size_t>(edge.from)][static_cast<std::size_t>(edge.to) + 1] =
        format_cell(edge.*value / unit);
  }
  return table;
}

// Summarizes the edges in one line, for jobs with too many nodes for a matrix.
std::string edge_summary(const NetworkProfile& profile, const std::string& title, double EdgeCost::*value,
                         double unit) {
  std::vector<double> values;
  for (const EdgeCost& edge : profile.edges) values.push_back(edge.*value / unit);
  std::sort(values.begin(), values.end());
  return fmt::format("{} of {} edges: {} to {}, median {}\n", title, values.size(),
                     format_cell(values.front()), format_cell(values.back()),
                     format_cell(values[values.size() / 2]));
}

void print_edges(const NetworkProfile& profile) {
  if (profile.edges.empty()) return;
  const bool small = profile.hosts.size() <= max_matrix_nodes;
  const auto show = [&](const char* title, double EdgeCost::*value, double unit) {
    fmt::print("{}\n", small ? print(edge_matrix(profile, title, value, unit))
                             : edge_summary(profile, title, value, unit));
  };
  show("latency, us", &EdgeCost::latency_s, 1e-6);
  show("bandwidth, MB/s", &EdgeCost::bytes_per_s, 1e6);
}

void print_operations(const NetworkProfile& profile) {
  Table sizes{{"operation", "bytes", "time us", "algbw GB/s", "busbw GB/s"}, {}};
  Table lines{{"operation", "alpha us", "1/beta GB/s", "skipped sizes"}, {}};
  for (const OperationCost& operation : profile.operations) {
    for (const SizeCost& size : operation.sizes) {
      const double speed = size.speed() / 1e9;
      sizes.rows.push_back({operation.name, std::to_string(size.bytes), format_cell(size.time_s * 1e6),
                            format_cell(speed), format_cell(speed * operation.bus_factor)});
    }
    const LinearCost line = operation.line();
    lines.rows.push_back({operation.name, format_cell(line.alpha_s * 1e6),
                          format_cell(1e-9 / line.beta_s_per_byte), operation.skip_reason});
  }
  fmt::print("{}\n{}", print(sizes), print(lines));
  for (const std::string& note : profile.notes) fmt::print("{}\n", note);
}

// Writes the JSON document if --json was given. Returns true if it went to standard output.
bool write_json(const BenchFlags& flags, const Json& document) {
  if (!flags.json) return false;
  if (flags.json->empty()) {
    print_json(document);
    return true;
  }
  write_file(*flags.json, dump_json(document, 2) + '\n');
  return false;
}

void bench_net(const BenchFlags& flags) {
  const ExitOnSignal exit_on_signal;
  NetworkBenchmarkSettings settings = flags.settings;
  const std::size_t dots = flags.sizes.find("..");
  settings.min_bytes = parse_size(flags.sizes.substr(0, dots)) / sizeof(float) * sizeof(float);
  settings.max_bytes =
      dots == std::string::npos ? settings.min_bytes : parse_size(flags.sizes.substr(dots + 2));
  const std::string spec = resolve_backend(flags.backend_flags);
  const auto backend = backends().make(spec);
  const NetworkProfile profile = benchmark_network(*backend, settings);
  if (backend->first_rank() != 0) return;
  if (write_json(flags, json_of(profile, spec))) return;
  fmt::print("{}{} nodes on backend {}\n\n", format_members(backend->processes()), profile.hosts.size(),
             spec);
  print_edges(profile);
  print_operations(profile);
  fmt::print("took {:.1f} s\n", profile.elapsed_s);
}

void bench_mix(const BenchFlags& flags) {
  const ExitOnSignal exit_on_signal;
  require_single_process("bench mix", "sim");
  std::vector<std::size_t> sizes;
  for (const std::string& size : flags.mix_sizes)
    sizes.push_back(parse_size(size) / sizeof(float) * sizeof(float));
  const MixProfile profile = benchmark_mixing(sizes);
  if (write_json(flags, json_of(profile))) return;
  Table table{{"operation", "bytes", "time us", "GB/s", "of memory bandwidth"}, {}};
  for (const MixCost& cost : profile.costs) {
    table.rows.push_back({cost.name, std::to_string(cost.bytes), format_cell(cost.time_s * 1e6),
                          format_cell(cost.traffic / cost.time_s / 1e9),
                          format_percent(cost.bandwidth_fraction)});
  }
  fmt::print("{}\nmemory bandwidth: {} GB/s (reads plus writes)\n", print(table),
             format_cell(profile.bytes_per_s / 1e9));
}

void add_json_option(CLI::App& app, BenchFlags& flags) {
  app.add_option("--json", flags.json, "Write the results as JSON to FILE, or to standard output if omitted")
      ->expected(0, 1)
      ->type_name("[FILE]");
}

void add_net_command(CLI::App& bench) {
  auto [net, flags] =
      add_command(bench, "net", "Measure latency, bandwidth, all-reduce and gossip rounds", bench_net);
  net.add_option("--backend", flags.backend_flags.backend,
                 "Communication backend (default: chosen for the launcher, otherwise sim(nodes=16))");
  net.add_option("-n,--nodes", flags.backend_flags.nodes, "Number of nodes (overrides the backend spec)");
  net.add_option("--rank", flags.backend_flags.rank, "Rank of this process, without a launcher")
      ->check(at_least(0));
  net.add_option("--master", flags.backend_flags.master, "HOST[:PORT] of rank 0, without a launcher");
  net.add_option("--sizes", flags.sizes, "Vector sizes in bytes, MIN..MAX, growing by a factor of 4")
      ->capture_default_str();
  net.add_option("--topology", flags.settings.topologies, "Topologies to measure (default: all that apply)");
  net.add_option("--iterations", flags.settings.iterations, "Maximum number of measurements per size")
      ->capture_default_str()
      ->check(at_least(1));
  net.add_option("--seconds", flags.settings.seconds, "Time budget per size; slower sizes are skipped")
      ->capture_default_str()
      ->check(above_zero());
  add_json_option(net, flags);
}

void add_mix_command(CLI::App& bench) {
  auto [mix, flags] =
      add_command(bench, "mix", "Measure vector mixing relative to memory bandwidth", bench_mix);
  mix.add_option("--size", flags.mix_sizes, "Vector size in bytes")->capture_default_str();
  add_json_option(mix, flags);
}

int run_program(int argc, char** argv) {
  CLI::App program("Benchmark the network or the memory bandwidth.", "tacit-bench");
  add_net_command(program);
  add_mix_command(program);
  try {
    program.parse(argc, argv);  // also runs the command
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) return program.exit(error);
    fail("{}; see tacit-bench --help", error.what());
  }
  if (program.get_subcommands().empty()) fail("expected 'net' or 'mix'; see tacit-bench --help");
  return 0;
}

}  // namespace
}  // namespace tacit::cli

int main(int argc, char** argv) {
  try {
    return tacit::cli::run_program(argc, argv);
  } catch (const std::exception& error) {
    fmt::print(stderr, "tacit-bench: {}\n", error.what());
    return dynamic_cast<const tacit::RuntimeError*>(&error) != nullptr ? 2 : 1;
  }
}
