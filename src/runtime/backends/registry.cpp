#include "backends/backend.h"
#include "backends/tcp/tcp.h"

namespace tacit {
namespace backend {

std::unique_ptr<Backend> make_mpi(Args& args);

}  // namespace backend

const Registry<Backend>& process_backends() {
  static constexpr RegistryEntry<Backend> items[] = {
      {"tcp", "One process per node over TCP, on one or more hosts",
       [](Args& args) { return tcp::make_backend(tcp::parse_job_settings(args)); }},
      {"mpi", "One process per node, started by mpirun or srun, with shared memory within a host",
       backend::make_mpi},
  };
  static constexpr Registry<Backend> registry("backend", items);
  return registry;
}

}  // namespace tacit
