// A program that initializes and finalizes MPI itself, and uses the backend after MPI_Finalize.
#include <fmt/core.h>
#include <mpi.h>

#include <exception>
#include <vector>

#include "backends/backend.h"
#include "base/error.h"
#include "simulator/backends.h"

namespace tacit::test {
namespace {

class SumProgram final : public NodeProgram {
 public:
  explicit SumProgram(Engine& engine) : engine_(engine) {}

  bool advance() override {
    std::vector<double> scalars = {1};
    Request request = engine_.all_reduce({Channel::schedule, ++step_, {}, scalars, {0, 1, engine_.size()}});
    request.finish();
    if (scalars[0] != engine_.size()) fail("wrong sum");
    return step_ < 10;
  }

 private:
  Engine& engine_;
  long step_ = 0;
};

}  // namespace
}  // namespace tacit::test

int main(int argc, char** argv) {
  try {
    int provided = 0;
    MPI_Init_thread(&argc, &argv, MPI_THREAD_MULTIPLE, &provided);
    const auto backend = tacit::backends().make("mpi");
    const auto make = [](tacit::Engine& engine) { return std::make_unique<tacit::test::SumProgram>(engine); };
    backend->run(make);
    MPI_Finalize();
    try {
      backend->run(make);
    } catch (const tacit::RuntimeError& error) {
      fmt::print("{}\n", error.what());
      return 0;
    }
  } catch (const std::exception& error) {
    fmt::print(stderr, "own_mpi_node: {}\n", error.what());
  }
  return 1;
}
