#include <fmt/ranges.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdio>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/system.h"
#include "base/error.h"
#include "bench/comparison.h"
#include "bench/guarded.h"

namespace tacit::bench {
namespace {

std::vector<Comparison>& benchmarks() {
  static std::vector<Comparison> all;
  return all;
}

struct Wish {
  std::vector<std::string> words;  // "net tcp" is "net-tcp"
  std::string json;
  bool quick = false;
};

std::vector<const Comparison*> chosen(const std::string& name) {
  std::vector<const Comparison*> found;
  std::vector<std::string> known;
  for (const Comparison& comparison : benchmarks()) {
    const bool inside = comparison.name.starts_with(name + "-");
    if (name.empty() || name == comparison.name || inside) found.push_back(&comparison);
    known.emplace_back(comparison.name);
  }
  if (found.empty()) fail("unknown benchmark '{}'{}", name, suggestion(name, known));
  return found;
}

// Rejects a result if every pair was disturbed, except with --quick.
void judge(Row& row, const Effort& effort) {
  if (!row.refusal.empty() || effort.quick || row.verdict.ever_quiet()) return;
  row.refusal = fmt::format("background load of up to {:.2f} cores disturbed every pair; retry on an idle machine",
                            row.verdict.foreign_cores);
}

// Runs a benchmark. A failure becomes an error row so that the other benchmarks still run.
std::vector<Row> rows_of(const Comparison& comparison, const Effort& effort) {
  try {
    return comparison.run(effort);
  } catch (const Error& error) {
    Row row;
    row.name = comparison.name;
    row.refusal = error.what();
    return {row};
  }
}

bool run(const Wish& wish) {
  const std::string name = fmt::format("{}", fmt::join(wish.words, "-"));
  const auto wanted = chosen(name);
  const Effort effort = wish.quick ? quick_effort : Effort{};
  const double begin = seconds_now();
  const std::string path = !wish.json.empty()
                               ? wish.json
                               : fmt::format(TACIT_BENCH_FOLDER "/{}.json", name.empty() ? "all" : name);
  nlohmann::json document = {{"quick", wish.quick}, {"rows", nlohmann::json::array()}};
  bool whole = true;
  fmt::print("{:<26} {:>7}  {:>7} .. {:<7} {:<13} {:>6}\n", "benchmark", "ratio", "low", "high", "target",
             "limit");
  for (const Comparison* comparison : wanted) {
    for (Row& row : rows_of(*comparison, effort)) {
      judge(row, effort);
      whole = whole && row.refusal.empty();
      fmt::print("{}\n", text(row));
      std::fflush(stdout);
      document["rows"].push_back(json(row));
    }
  }
  std::ofstream file(path);
  file << document.dump(2) << '\n';
  if (!file.flush()) fail("bench: cannot write {}; choose another file with --json", path);
  
  fmt::print("wrote {} after {:.0f} s\n", path, seconds_now() - begin);
  return whole;
}

int start(int count, char** words) {
  CLI::App app("Benchmarks tacit against baselines and hardware limits with paired, interleaved runs.");
  Wish wish;
  std::string names;
  for (const Comparison& comparison : benchmarks())
    names += fmt::format("  {:<14} {}\n", comparison.name, comparison.what);
  app.add_option(
      "name", wish.words,
      "Benchmark name or prefix, such as net or net-tcp (default: all)");
  app.add_option("--json", wish.json, "Output file (default: in the build directory)");
  app.add_flag("--quick", wish.quick, "Smoke test with few pairs and small sizes; accepts background load");
  app.footer("Benchmarks:\n" + names +
             "A ratio is baseline time / tacit time (target >=) or tacit time / limit (target <=).");
  CLI11_PARSE(app, count, words);
  return guarded([&] { return run(wish) ? 0 : 1; });
}

}  // namespace

Registration::Registration(std::initializer_list<Comparison> added) {
  benchmarks().insert(benchmarks().end(), added);
  std::ranges::sort(benchmarks(), {}, &Comparison::name);
}

}  // namespace tacit::bench

int main(int count, char** words) {
  return tacit::bench::start(count, words);
}
