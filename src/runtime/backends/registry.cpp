#include "backends/backend.h"

namespace tacit {
namespace backend {

std::unique_ptr<Backend> make_tcp(Args& args);
std::unique_ptr<Backend> make_mpi(Args& args);

}  // namespace backend

const Registry<Backend>& process_backends() {
  static constexpr RegistryEntry<Backend> items[] = {
      {"tcp", "One process per node over TCP, on one or more hosts", backend::make_tcp},
      {"mpi", "One process per node, started by mpirun or srun, with shared memory within a host",
       backend::make_mpi},
  };
  static constexpr Registry<Backend> registry("backend", items);
  return registry;
}

}  // namespace tacit
