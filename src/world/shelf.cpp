#include "world/world.h"

namespace tacit {
namespace world {

std::unique_ptr<World> make_sim(Args& args);
std::unique_ptr<World> make_threads(Args& args);
std::unique_ptr<World> make_tcp(Args& args);
std::unique_ptr<World> make_mpi(Args& args);

}  // namespace world

const Shelf<World>& worlds() {
  static constexpr Item<World> items[] = {
      {"sim", "All nodes in one process, with a simulated network and clock", world::make_sim},
      {"threads", "One thread per node, with shared memory and real time", world::make_threads},
      {"tcp", "One process per node over TCP, on one or more hosts", world::make_tcp},
      {"mpi", "One process per node, started by mpirun or srun, with shared memory within a host", world::make_mpi},
  };
  static constexpr Shelf<World> shelf("backend", items);
  return shelf;
}

}  // namespace tacit
