#include <fmt/ranges.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdio>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "base/system.h"
#include "bench/benchmark.h"
#include "bench/run_main.h"

namespace tacit::bench {
namespace {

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
    const bool inside = benchmark.name.starts_with(name + "-");
    if (name.empty() || name == benchmark.name || inside) found.push_back(&benchmark);
    known.emplace_back(benchmark.name);
  }
  if (found.empty()) fail("unknown benchmark '{}'{}", name, suggestion(name, known));
  return found;
}

// Rejects a result if every pair was disturbed, except with --quick.
void reject_if_disturbed(Row& row, const MeasureOptions& options) {
  if (!row.error.empty() || options.quick || row.stats.has_undisturbed_pair()) return;
  row.error =
      fmt::format("background load of up to {:.2f} cores disturbed every pair; retry on an idle machine",
                  row.stats.background_cores);
}

// Runs a benchmark. A failure becomes an error row so that the other benchmarks still run.
std::vector<Row> run_benchmark(const Benchmark& benchmark, const MeasureOptions& options) {
  try {
    return benchmark.run(options);
  } catch (const Error& error) {
    Row row;
    row.name = benchmark.name;
    row.error = error.what();
    return {row};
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
      fmt::print("{}\n", text(row));
      std::fflush(stdout);
      document["rows"].push_back(json(row));
    }
  }
  std::ofstream file(path);
  file << document.dump(2) << '\n';
  if (!file.flush()) fail("bench: cannot write {}; choose another file with --json", path);

  fmt::print("wrote {} after {:.0f} s\n", path, monotonic_seconds() - begin);
  return all_succeeded;
}

int start(int count, char** args) {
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
  CLI11_PARSE(app, count, args);
  return run_main([&] { return run(flags) ? 0 : 1; });
}

}  // namespace

Registration::Registration(std::initializer_list<Benchmark> added) {
  benchmarks().insert(benchmarks().end(), added);
  std::ranges::sort(benchmarks(), {}, &Benchmark::name);
}

}  // namespace tacit::bench

int main(int count, char** args) {
  return tacit::bench::start(count, args);
}
