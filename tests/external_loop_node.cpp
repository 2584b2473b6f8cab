// Runs every built-in recipe as one rank with its own training loop and optimizer. Prints the final state in
// the same format as golden_node.
#include <fmt/ranges.h>

#include <cstdio>
#include <exception>

#include "base/text.h"
#include "harness.h"
#include "method/round.h"
#include "optimizers/optimizers.h"
#include "session/external_loop.h"
#include "simulator/backends.h"

namespace tacit::test {
namespace {

constexpr long steps = 40;

// Model storage in plain vectors.
class VectorStorage final : public ModelStorage {
 public:
  VectorStorage(std::size_t size, int state)
      : x(size), gradient(size), moments(static_cast<std::size_t>(state), x) {}

  void fetch(TensorList list, std::size_t first, Buffer to) override {
    ops::write(select(list).subspan(first, to.size), to);
  }
  void put(TensorList list, std::size_t first, Buffer from) override {
    ops::copy(from, buffer_of(select(list).subspan(first, from.size)));
  }

  std::vector<float> x, gradient;
  std::vector<std::vector<float>> moments;

 private:
  Vec select(TensorList list) {
    if (list.role == Role::state) return moments[list.index];
    return list.role == Role::gradient ? gradient : x;
  }
};

Buffer buffer(std::vector<float>& values) {
  return {values.data(), values.size()};
}

// Uses the same batches and updates as `tacit run`.
void train(const std::string& name, Backend& backend) {
  const Recipe recipe = parse_recipe(shortened_recipe(name));
  const MethodConfig method = make_method(recipe);
  const auto task = make_task(exact_task);
  LoopSettings settings{name,
                        recipe,
                        "tcp",
                        {.steps = steps, .log_every = steps},
                        task->layout(),
                        {},
                        method.inner->num_buffers()};
  VectorStorage memory(task->layout().size(), settings.optimizer_states);
  const Key key(static_cast<std::uint64_t>(recipe.seed));
  task->initialize(key.at(Purpose::start), memory.x);
  ExternalLoop loop(settings, backend, memory);
  const auto work = task->shard(loop.size(), key);
  std::vector<Buffer> moments;
  for (auto& moment : memory.moments) moments.push_back(buffer(moment));
  std::vector<std::byte> scratch(task->scratch_bytes());
  for (long step = 0; step < steps; ++step) {
    const BatchId batch_id{
        loop.rank(), loop.size(), step,
        key.at(static_cast<std::uint64_t>(loop.rank())).at(static_cast<std::uint64_t>(step))};
    const double loss = work->gradient(batch_id, memory.x, memory.gradient, {scratch});
    const double lr = method.lr(step, {steps, 0, loop.size()});
    if (!loop.begin_step({lr, loss})) continue;
    method.inner->step(task->layout(), {buffer(memory.x), buffer(memory.gradient), moments, step, lr});
    loop.end_step();
  }
  loop.end();
  if (recipe.topology.name == "push")
    fmt::print("{} model {}: {:.7g}\n", name, loop.rank(), fmt::join(memory.x, " "));
  fmt::print("{} rank {}: {:016x}\n", name, loop.rank(),
             fnv1a({reinterpret_cast<const char*>(memory.x.data()), 4 * memory.x.size()}));
}

}  // namespace
}  // namespace tacit::test

int main() {
  try {
    const auto backend = tacit::backends().make("tcp");
    for (const std::string& name : tacit::test::recipe_names()) {
      try {
        tacit::test::train(name, *backend);
      } catch (const tacit::RuntimeError& error) {
        fmt::print("{}: {}\n", name, error.what());
      }
    }
    return 0;
  } catch (const std::exception& error) {
    fmt::print(stderr, "external_loop_node: {}\n", error.what());
    return 1;
  }
}
