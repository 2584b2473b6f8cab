// Stub of the `mpi` backend for builds without MPI.

#include "backends/backend.h"
#include "base/error.h"

bool tacit::has_mpi() {
  return false;
}

namespace tacit::backend {

std::unique_ptr<Backend> make_mpi(Args& args) {
  args.integer("nodes", 0, "Expected number of processes (unavailable: tacit was built without MPI)",
               at_least(0));
  if (args.is_introspecting()) return nullptr;
  fail(
      "mpi: tacit was built without MPI; install libopenmpi-dev or libmpich-dev, then reconfigure and "
      "rebuild (cmake -B build prints the MPI that it finds)");
}

}  // namespace tacit::backend
