#include "models/model.h"

#include <dlfcn.h>

#include <string_view>

#include "base/error.h"

namespace tacit {
namespace {

constexpr const char* file = "libtacit_torch.so";
constexpr const char* advice =
    "install libtorch-dev, then reconfigure and rebuild tacit (cmake -B build reports whether it was found)";

struct Module {
  const ModelModule* models = nullptr;
  std::string description;  // the library, or why it is unavailable

  static std::string unavailable(const std::string& reason) {
    return fmt::format("none ({}); {}", reason, advice);
  }

  Module() {
    void* const module = dlopen(file, RTLD_NOW | RTLD_LOCAL);
    if (module == nullptr) {
      description = unavailable(dlerror());
      return;
    }
    const auto* const exported = static_cast<const ModelModule*>(dlsym(module, "tacit_models"));
    if (exported == nullptr || std::string_view(exported->version) != TACIT_VERSION) {
      description = unavailable(fmt::format("{} belongs to a different version of tacit", file));
      return;
    }
    models = exported;
    description = exported->library;
  }
};

const Module& module() {
  static const Module loaded;
  return loaded;
}

}  // namespace

std::unique_ptr<Model> make_model(const Architecture& architecture) {
  if (!has_model_library()) fail("{} requires libtorch; found: {}", architecture.kind, module().description);
  return module().models->make(architecture);
}

std::string model_library() {
  return module().description;
}

bool has_model_library() {
  return module().models != nullptr;
}

std::string model_library_warning() {
  return has_model_library() ? module().models->warning() : "";
}

}  // namespace tacit
