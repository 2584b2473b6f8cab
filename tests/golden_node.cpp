// Runs every built-in recipe on this process's nodes and prints their final states. The output must be
// identical on every backend.
#include <fmt/core.h>

#include <cstdio>
#include <exception>

#include "base/text.h"
#include "harness.h"
#include "simulator/backends.h"

namespace tacit::test {
namespace {

// For codecs that depend on matrix shapes.
constexpr const char* with_matrices =
    "mlp(hidden=8, features=6, classes=3, samples=40, eval_samples=40, batch=4)";

std::string digest(const void* data, std::size_t bytes) {
  return fmt::format("{:016x}", fnv1a({static_cast<const char*>(data), bytes}));
}

void print_result(const std::string& recipe, const RunResult& result) {
  for (std::size_t rank = 0; rank < result.parameters.size(); ++rank) {
    const auto& x = result.parameters[rank];
    if (x.empty()) continue;
    const Traffic& sent = result.traffic[rank];
    fmt::print("{} rank {}: {} mass {} sent {} in {}\n", recipe, rank, digest(x.data(), 4 * x.size()),
               result.mass[rank], sent.bytes, sent.messages);
  }
  for (const LogRecord& record : result.records) {
    fmt::print("{} step {}: loss {} consensus {} bytes {} averages {}\n", recipe, record.step, record.loss,
               record.consensus, record.bytes, record.averages);
  }
}

void run_all(Backend& backend) {
  for (const std::string& name : recipe_names()) {
    if (backend.nodes() % load_recipe(name).group_size != 0) continue;
    RunCase config{shortened_recipe(name), exact_task, "", 40};
    if (backend.nodes() == 5) config.task = with_matrices;
    backend.rendezvous({{"recipe", name}});
    print_result(name, run_case_on(backend, config));
  }
}

}  // namespace
}  // namespace tacit::test

int main(int argc, char** argv) {
  try {
    if (argc != 2) throw std::invalid_argument("usage: golden_node BACKEND");
    tacit::test::run_all(*tacit::backends().make(argv[1]));
    return 0;
  } catch (const std::exception& error) {
    fmt::print(stderr, "golden_node: {}\n", error.what());
    return 1;
  }
}
