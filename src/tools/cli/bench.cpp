#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <optional>

#include "base/error.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "planner/mix_cost.h"
#include "planner/network_profile.h"
#include "runner/table.h"
#include "session/atomic_file.h"
#include "session/json.h"

namespace tacit::cli {
namespace {

constexpr int max_matrix_nodes = 16;

struct BenchFlags {
  RunFlags backend_flags;  // only the flags that select the backend
  NetworkBenchmarkSettings settings;
  std::string sizes = "4..256M";
  std::vector<std::string> mix_sizes = {"256K", "4M", "64M"};
  std::optional<std::string> json;  // output file; empty means standard output
};

// Parses a size such as "64M". Suffixes are powers of 1024.
std::size_t parse_size(const std::string& text) {
  std::size_t end = 0;
  double value = 0;
  try {
    value = std::stod(text, &end);
  } catch (const std::exception&) {
    end = std::string::npos;
  }
  const std::string unit = end == std::string::npos ? "?" : text.substr(end);
  const std::size_t power = unit.empty() ? 0 : std::string(" KMG").find(unit);
  if (unit.size() > 1 || power == std::string::npos || !(value >= 1) || value > 1e12) {
    fail("bench: expected a size in bytes with an optional K, M or G suffix, got '{}'", text);
  }
  return static_cast<std::size_t>(std::ldexp(value, 10 * static_cast<int>(power)));
}

NetworkBenchmarkSettings benchmark_settings(const BenchFlags& flags) {
  NetworkBenchmarkSettings settings = flags.settings;
  const std::size_t dots = flags.sizes.find("..");
  settings.min_bytes = parse_size(flags.sizes.substr(0, dots)) / sizeof(float) * sizeof(float);
  settings.max_bytes =
      dots == std::string::npos ? settings.min_bytes : parse_size(flags.sizes.substr(dots + 2));
  return settings;
}

// Returns a table with one row per sender and one column per receiver.
Table edge_matrix(const NetworkProfile& survey, const std::string& title, double EdgeCost::*value,
                  double unit) {
  const std::size_t n = survey.hosts.size();
  Table table{{title}, {}};
  for (std::size_t to = 0; to < n; ++to) table.header.push_back(fmt::format("to {}", to));
  for (std::size_t from = 0; from < n; ++from) {
    table.rows.push_back({fmt::format("from {} ({})", from, survey.hosts[from])});
    table.rows.back().resize(n + 1);
  }
  for (const EdgeCost& edge : survey.edges) {
    table.rows[static_cast<std::size_t>(edge.from)][static_cast<std::size_t>(edge.to) + 1] =
        format_cell(edge.*value / unit);
  }
  return table;
}

// Summarizes the edges in one line, for jobs with too many nodes for a matrix.
std::string edge_summary(const NetworkProfile& survey, const std::string& title, double EdgeCost::*value,
                         double unit) {
  std::vector<double> values;
  for (const EdgeCost& edge : survey.edges) values.push_back(edge.*value / unit);
  std::sort(values.begin(), values.end());
  return fmt::format("{} of {} edges: {} to {}, median {}\n", title, values.size(),
                     format_cell(values.front()), format_cell(values.back()),
                     format_cell(values[values.size() / 2]));
}

void print_edges(const NetworkProfile& survey) {
  if (survey.edges.empty()) return;
  const bool small = survey.hosts.size() <= static_cast<std::size_t>(max_matrix_nodes);
  const auto show = [&](const char* title, double EdgeCost::*value, double unit) {
    fmt::print("{}\n", small ? print(edge_matrix(survey, title, value, unit))
                             : edge_summary(survey, title, value, unit));
  };
  show("latency, us", &EdgeCost::latency_s, 1e-6);
  show("bandwidth, MB/s", &EdgeCost::bytes_per_s, 1e6);
}

void print_operations(const NetworkProfile& survey) {
  Table sizes{{"operation", "bytes", "time us", "algbw GB/s", "busbw GB/s"}, {}};
  Table lines{{"operation", "alpha us", "1/beta GB/s", "skipped sizes"}, {}};
  for (const OperationCost& operation : survey.operations) {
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
  for (const std::string& remark : survey.notes) fmt::print("{}\n", remark);
}

// Writes the JSON document if --json was given. Returns true if it went to standard output.
bool write_json(const BenchFlags& flags, const nlohmann::ordered_json& document) {
  if (!flags.json) return false;
  const std::string text = dump_json(document, 2) + '\n';
  if (flags.json->empty()) {
    fmt::print("{}", text);
  } else {
    write_file(*flags.json, text);
  }
  return flags.json->empty();
}

void bench_net(const BenchFlags& flags) {
  const ExitOnSignal exit_on_signal;
  const NetworkBenchmarkSettings settings = benchmark_settings(flags);
  const std::string spec = resolve_backend(flags.backend_flags);
  const auto backend = backends().make(spec);
  const NetworkProfile profile = benchmark_network(*backend, settings);
  if (backend->first_rank() != 0) return;
  if (write_json(flags, json_of(profile, spec))) return;
  fmt::print("{}{} nodes on backend {}\n\n", backend->process_table(), profile.hosts.size(), spec);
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
  const MixProfile study = benchmark_mixing(sizes);
  if (write_json(flags, json_of(study))) return;
  Table table{{"operation", "bytes", "time us", "GB/s", "of memory bandwidth"}, {}};
  for (const MixCost& cost : study.costs) {
    table.rows.push_back({cost.name, std::to_string(cost.bytes), format_cell(cost.time_s * 1e6),
                          format_cell(cost.traffic / cost.time_s / 1e9),
                          format_percent(cost.bandwidth_fraction)});
  }
  fmt::print("{}\nmemory bandwidth: {} GB/s (reads plus writes)\n", print(table),
             format_cell(study.bytes_per_s / 1e9));
}

void add_output(CLI::App& app, BenchFlags& flags) {
  app.add_option("--json", flags.json, "Write the results as JSON to FILE, or to standard output if omitted")
      ->expected(0, 1)
      ->type_name("[FILE]");
}

void add_net(CLI::App& net, BenchFlags& flags) {
  net.add_option("--backend", flags.backend_flags.backend,
                 "Communication backend (default: chosen for the launcher, otherwise sim(nodes=16))");
  net.add_option("-n,--nodes", flags.backend_flags.nodes, "Number of nodes (overrides the backend spec)");
  net.add_option("--rank", flags.backend_flags.rank, "Rank of this process, without a launcher")
      ->check(AtLeast(0));
  net.add_option("--master", flags.backend_flags.master, "HOST[:PORT] of rank 0, without a launcher");
  net.add_option("--sizes", flags.sizes, "Vector sizes in bytes, MIN..MAX, growing by a factor of 4")
      ->capture_default_str();
  net.add_option("--topology", flags.settings.topologies, "Topologies to measure (default: all that apply)");
  net.add_option("--iterations", flags.settings.iterations, "Maximum number of measurements per size")
      ->capture_default_str()
      ->check(AtLeast(1));
  net.add_option("--seconds", flags.settings.seconds, "Time budget per size; slower sizes are skipped")
      ->capture_default_str()
      ->check(AboveZero());
  add_output(net, flags);
}

}  // namespace

Command bench_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("bench", "Benchmark the network or the memory bandwidth");
  auto flags = std::make_shared<BenchFlags>();
  CLI::App* net = app->add_subcommand("net", "Measure latency, bandwidth, all-reduce and gossip rounds");
  add_net(*net, *flags);
  CLI::App* mix = app->add_subcommand("mix", "Measure vector mixing relative to memory bandwidth");
  mix->add_option("--size", flags->mix_sizes, "Vector size in bytes")->capture_default_str();
  add_output(*mix, *flags);
  return {app, [flags, net, mix] {
            if (!net->parsed() && !mix->parsed())
              fail("bench: expected 'net' or 'mix'; see tacit bench --help");
            reject_extra_args(net->parsed() ? *net : *mix);
            if (net->parsed()) bench_net(*flags);
            if (mix->parsed()) bench_mix(*flags);
          }};
}

}  // namespace tacit::cli
