#include "simulator/backends.h"

namespace tacit {
namespace backend {

std::unique_ptr<Backend> make_sim(Args& args);
std::unique_ptr<Backend> make_threads(Args& args);

}  // namespace backend

const Registry<Backend>& backends() {
  static const auto items = [] {
    std::vector<RegistryEntry<Backend>> all = {
        {"sim", "All nodes in one process, with a simulated network and clock", backend::make_sim},
        {"threads", "One thread per node, with shared memory and real time", backend::make_threads}};
    for (const RegistryEntry<Backend>& item : process_backends().items()) all.push_back(item);
    return all;
  }();
  static const Registry<Backend> registry("backend", items);
  return registry;
}

}  // namespace tacit
