#include <fmt/ranges.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdio>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "base/system.h"
#include "bench/benchmark.h"

namespace tacit::bench {
namespace {

std::string target_text(const Target& target) {
  if (target.at_least > 0) return fmt::format(">= {:g}", target.at_least);
  return target.at_most > 0 ? fmt::format("<= {:g}", target.at_most) : "";
}

// Returns whether the whole confidence interval meets the target.
bool meets_target(const Row& row) {
  if (row.target.at_least > 0) return row.stats.low >= row.target.at_least;
  return row.target.at_most == 0 || row.stats.high <= row.target.at_most;
}

std::string disturbance(const PairedStats& stats) {
  if (stats.disturbed == 0) return "";
  return fmt::format("{} of {} pairs disturbed, by up to {:.2f} cores", stats.disturbed, stats.pairs,
                     stats.background_cores);
}

std::string table_line(const Row& row) {
  if (!row.error.empty()) return fmt::format("{:<26} no ratio: {}", row.name, row.error);
  const PairedStats& stats = row.stats;
  const std::string target = target_text(row.target);
  const char* outcome = meets_target(row) ? "ok" : "MISS";
  std::string line = fmt::format("{:<26} {:>7.2f}  {:>7.2f} .. {:<7.2f} {:<8} {:<4}", row.name, stats.ratio,
                                 stats.low, stats.high, target, target.empty() ? "" : outcome);
  if (row.limit_fraction > 0) line += fmt::format(" {:>4.0f} %  {}", 100 * row.limit_fraction, row.limit);
  for (const std::string& more : {row.note, disturbance(stats)}) {
    if (!more.empty()) line += (line.ends_with(' ') ? " " : "; ") + more;
  }
  return line;
}

nlohmann::json json_object(const Row& row) {
  nlohmann::json result = {{"name", row.name}, {"note", row.note}, {"target", target_text(row.target)}};
  if (!row.details.empty()) result["details"] = row.details;
  const PairedStats& stats = row.stats;
  result["pairs"] = stats.pairs;
  result["disturbed_pairs"] = stats.disturbed;
  result["background_cores"] = stats.background_cores;
  if (!row.error.empty()) {
    result["error"] = row.error;
    return result;
  }
  result.update({{"ratio", stats.ratio},
                 {"low", stats.low},
                 {"high", stats.high},
                 {"met", meets_target(row)},
                 {"first_s", stats.first_s},
                 {"second_s", stats.second_s},
                 {"limit", row.limit}});
  result["fraction_of_limit"] =
      row.limit_fraction > 0 ? nlohmann::json(row.limit_fraction) : nlohmann::json();
  return result;
}

std::vector<Benchmark>& benchmarks() {
  static std::vector<Benchmark> all;
  return all;
}

struct CommandLine {
  std::vector<std::string> args;  // "net tcp" is "net-tcp"
  std::string json;
  bool quick = false;
};

std::vector<const Benchmark*> select_benchmarks(const std::string& name) {
  std::vector<const Benchmark*> found;
  std::vector<std::string> known;
  for (const Benchmark& benchmark : benchmarks()) {
    const bool has_prefix = benchmark.name.starts_with(name + "-");
    if (name.empty() || name == benchmark.name || has_prefix) found.push_back(&benchmark);
    known.emplace_back(benchmark.name);
  }
  if (found.empty()) fail("unknown benchmark '{}'{}", name, suggestion(name, known));
  return found;
}

// Rejects a result if every pair was disturbed, except with --quick.
void reject_if_disturbed(Row& row, const MeasureOptions& options) {
  if (!row.error.empty() || options.quick || row.stats.disturbed < row.stats.pairs) return;
  row.error =
      fmt::format("background load of up to {:.2f} cores disturbed every pair; retry on an idle machine",
                  row.stats.background_cores);
}

// Runs a benchmark. A failure becomes an error row so that the other benchmarks still run.
std::vector<Row> run_benchmark(const Benchmark& benchmark, const MeasureOptions& options) {
  try {
    return benchmark.run(options);
  } catch (const Error& error) {
    return {{.name = std::string(benchmark.name), .error = error.what()}};
  }
}

bool run(const CommandLine& flags) {
  const std::string name = fmt::format("{}", fmt::join(flags.args, "-"));
  const auto selected = select_benchmarks(name);
  const MeasureOptions options = flags.quick ? quick_options : MeasureOptions{};
  const double begin = monotonic_seconds();
  const std::string path = !flags.json.empty()
                               ? flags.json
                               : fmt::format(TACIT_BENCH_FOLDER "/{}.json", name.empty() ? "all" : name);
  nlohmann::json document = {{"quick", flags.quick}, {"rows", nlohmann::json::array()}};
  bool all_succeeded = true;
  fmt::print("{:<26} {:>7}  {:>7} .. {:<7} {:<13} {:>6}\n", "benchmark", "ratio", "low", "high", "target",
             "limit");
  for (const Benchmark* benchmark : selected) {
    for (Row& row : run_benchmark(*benchmark, options)) {
      reject_if_disturbed(row, options);
      all_succeeded = all_succeeded && row.error.empty();
      fmt::print("{}\n", table_line(row));
      std::fflush(stdout);
      document["rows"].push_back(json_object(row));
    }
  }
  std::ofstream file(path);
  file << document.dump(2) << '\n';
  if (!file.flush()) fail("bench: cannot write {}; choose another file with --json", path);

  fmt::print("wrote {} after {:.0f} s\n", path, monotonic_seconds() - begin);
  return all_succeeded;
}

int start(int argc, char** argv) {
  CLI::App app("Benchmarks tacit against baselines and hardware limits with paired, interleaved runs.");
  CommandLine flags;
  std::string names;
  for (const Benchmark& benchmark : benchmarks())
    names += fmt::format("  {:<14} {}\n", benchmark.name, benchmark.description);
  app.add_option("name", flags.args, "Benchmark name or prefix, such as net or net-tcp (default: all)");
  app.add_option("--json", flags.json, "Output file (default: in the build directory)");
  app.add_flag("--quick", flags.quick, "Smoke test with few pairs and small sizes; accepts background load");
  app.footer("Benchmarks:\n" + names +
             "A ratio is baseline time / tacit time (target >=) or tacit time / limit (target <=).");
  CLI11_PARSE(app, argc, argv);
  return run(flags) ? 0 : 1;
}

}  // namespace

Registration::Registration(std::initializer_list<Benchmark> added) {
  benchmarks().insert(benchmarks().end(), added);
  std::ranges::sort(benchmarks(), {}, &Benchmark::name);
}

}  // namespace tacit::bench

int main(int argc, char** argv) try {
  return tacit::bench::start(argc, argv);
} catch (const tacit::Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return 2;
}
