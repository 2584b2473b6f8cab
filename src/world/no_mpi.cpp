// Stub of the `mpi` backend for builds without MPI.

#include "base/error.h"
#include "world/world.h"

bool tacit::has_mpi() {
  return false;
}

namespace tacit::world {

std::unique_ptr<World> make_mpi(Args& args) {
  args.whole("nodes", 0, "Expected number of processes (unavailable: tacit was built without MPI)",
             at_least(0));
  if (args.describes()) return nullptr;
  fail(
      "mpi: tacit was built without MPI; install libopenmpi-dev or libmpich-dev, then reconfigure and rebuild (cmake -B build prints the MPI that it finds)");
}

}  // namespace tacit::world
