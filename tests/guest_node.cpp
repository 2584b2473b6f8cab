// A program with a loop and an optimizer of its own that is a node of a run, with every recipe of the
// library; it says what it ended with as law_node does.
#include <fmt/format.h>

#include <cstdio>
#include <exception>

#include "base/text.h"
#include "harness.h"
#include "method/round.h"
#include "session/external_loop.h"

namespace tacit::test {
namespace {

constexpr long steps = 40;

// The program's memory: plain vectors.
class Memory final : public ModelStorage {
 public:
  Memory(std::size_t size, int state)
      : x(size), gradient(size), moments(static_cast<std::size_t>(state), x) {}

  void connect(Engine& /*engine*/) override {}
  void fetch(Role what, std::size_t number, Buffer to) override { host_ops().write(of(what, number), to); }
  void put(Role what, std::size_t number, Buffer from) override { host_ops().read(from, of(what, number)); }

  std::vector<float> x, gradient;
  std::vector<std::vector<float>> moments;

 private:
  Vec of(Role what, std::size_t number) {
    if (what == Role::state) return moments[number];
    return what == Role::gradient ? gradient : x;
  }
};

Buffer buffer(std::vector<float>& values) {
  return {values.data(), values.size()};
}

// The same batches and updates as those of the command line.
void train(const std::string& name, World& world) {
  const Recipe recipe = parse_recipe(shortened(name));
  const Method method = make_method(recipe);
  const auto task = make_task(exact_task);
  LoopSettings settings{
      name, recipe, "tcp", {.steps = steps, .sample = steps}, task->layout(), {}, method.inner->buffers()};
  Memory memory(task->layout().size(), settings.state);
  const Key key(static_cast<std::uint64_t>(recipe.seed));
  task->start(key.at(Purpose::start), memory.x);
  ExternalLoop guest(settings, world, memory);
  const auto work = task->on(guest.size(), key);
  std::vector<Buffer> moments;
  for (auto& one : memory.moments) moments.push_back(buffer(one));
  std::vector<std::byte> scratch(task->scratch());
  for (long step = 0; step < steps; ++step) {
    const Place place{guest.rank(), guest.size(), step,
                      key.at(static_cast<std::uint64_t>(guest.rank())).at(static_cast<std::uint64_t>(step))};
    const double loss = work->gradient(place, memory.x, memory.gradient, {scratch});
    const double rate = method.rate(step, {steps, 0, guest.size()});
    if (!guest.begin_step({rate, loss})) continue;
    method.inner->step(host_ops(), task->layout(),
                       {buffer(memory.x), buffer(memory.gradient), moments, step, rate});
    guest.end_step();
  }
  guest.end();
  if (recipe.topology.name == "push")
    fmt::print("{} model {}: {:.7g}\n", name, guest.rank(), fmt::join(memory.x, " "));
  fmt::print("{} rank {}: {:016x}\n", name, guest.rank(),
             fnv1a({reinterpret_cast<const char*>(memory.x.data()), 4 * memory.x.size()}));
}

}  // namespace
}  // namespace tacit::test

int main() {
  try {
    const auto world = tacit::worlds().make("tcp");
    for (const std::string& name : tacit::test::recipe_names()) {
      try {
        tacit::test::train(name, *world);
      } catch (const tacit::Error& error) {
        fmt::print("{}: {}\n", name, error.what());
      }
    }
    return 0;
  } catch (const std::exception& error) {
    fmt::print(stderr, "guest_node: {}\n", error.what());
    return 1;
  }
}
