// Trains with `auto` as one site. Prints the step and the checksum of each shared model that it has in
// common with another site.
#include <fmt/format.h>

#include <cstdio>
#include <thread>

#include "backends/tcp/sites.h"
#include "backends/tcp/tcp.h"
#include "base/system.h"
#include "base/text.h"
#include "session/external_loop.h"
#include "site_storage.h"

namespace tacit::test {
namespace {

void train(const std::string& spec) {
  constexpr double step_s = 0.03;
  constexpr int shared_steps = 150;
  LoopSettings settings{"auto", load_recipe("auto"), spec, {.steps = 0}, {}, {}};
  settings.layout.add("model", 1, 50'003);
  settings.adaptive_optimizer = true;
  SiteStorage storage(std::vector<float>(settings.layout.size()), Key(fnv1a(spec)));
  const Spec parsed = parse_spec(spec);
  Args args(parsed);
  const auto backend = tcp::make_backend(tcp::parse_site_settings(args));
  ExternalLoop loop(settings, *backend, storage);
  std::puts("ready");
  std::fflush(stdout);
  for (int steps = 0; steps < shared_steps;) {
    std::this_thread::sleep_for(to_duration(step_s));
    if (loop.begin_step({.lr = 0.02})) loop.end_step();
    if (loop.size() == 1) continue;
    fmt::print("{} {:08x}\n", loop.record().model_step, storage.checksum());
    ++steps;
  }
  loop.end();
  fmt::print("{} {:08x}\n", loop.record().model_step, storage.checksum());
}

}  // namespace
}  // namespace tacit::test

int main(int argc, char** argv) {
  try {
    if (argc != 2) throw std::invalid_argument("usage: site_node BACKEND");
    tacit::test::train(argv[1]);
    return 0;
  } catch (const std::exception& error) {
    fmt::print(stderr, "site_node: {}\n", error.what());
    return 1;
  }
}
