// What stands for the world `mpi` in a program that was built without one.

#include "base/error.h"
#include "world/world.h"

bool tacit::has_mpi() {
  return false;
}

namespace tacit::world {

std::unique_ptr<World> make_mpi(Args& args) {
  args.whole("nodes", 0, "processes that must have been started (this program was built without MPI)",
             at_least(0));
  if (args.describes()) return nullptr;
  fail(
      "mpi: tacit was built where no MPI was found; install libopenmpi-dev or libmpich-dev, then configure "
      "and build again (cmake -B build says which one it found)");
}

}  // namespace tacit::world
