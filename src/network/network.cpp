#include "network/network.h"

#include <dlfcn.h>

#include <string_view>

#include "base/error.h"

namespace tacit {
namespace {

constexpr const char* file = "libtacit_torch.so";
constexpr const char* advice =
    "install libtorch-dev, then reconfigure and rebuild tacit (cmake -B build reports whether it was found)";

struct Module {
  const NetworkModule* networks = nullptr;
  std::string about;  // the library, or why it is unavailable

  static std::string without(const std::string& why) { return fmt::format("none ({}); {}", why, advice); }

  Module() {
    void* const module = dlopen(file, RTLD_NOW | RTLD_LOCAL);
    if (module == nullptr) {
      about = without(dlerror());
      return;
    }
    const auto* const exported = static_cast<const NetworkModule*>(dlsym(module, "tacit_models"));
    if (exported == nullptr || std::string_view(exported->version) != TACIT_VERSION) {
      about = without(fmt::format("{} belongs to a different version of tacit", file));
      return;
    }
    networks = exported;
    about = exported->library;
  }
};

const Module& module() {
  static const Module loaded;
  return loaded;
}

}  // namespace

std::unique_ptr<Network> make_network(const Architecture& architecture) {
  if (!has_networks()) fail("{} requires libtorch; found: {}", architecture.kind, module().about);
  return module().networks->make(architecture);
}

std::string network_library() {
  return module().about;
}

bool has_networks() {
  return module().networks != nullptr;
}

std::string network_fault() {
  return has_networks() ? module().networks->fault() : "";
}

}  // namespace tacit
