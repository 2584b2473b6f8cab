#include "models/model.h"

#include <dlfcn.h>

#include <string_view>

#include "base/error.h"

namespace tacit {
namespace {

constexpr const char* file = "libtacit_torch.so";

struct Module {
  const ModelModule* models;  // null if unavailable
  std::string description;    // the library, or why it is unavailable
};

Module unavailable(const std::string& reason) {
  return {nullptr,
          fmt::format("none ({}). In a clone of tacit, run `scripts/install-deps --libtorch`, and then "
                      "install tacit again, with pip or with scripts/install",
                      reason)};
}

Module load_module() {
  void* const handle = dlopen(file, RTLD_NOW | RTLD_LOCAL);
  if (handle == nullptr) return unavailable(dlerror());
  const auto* const exported = static_cast<const ModelModule*>(dlsym(handle, "tacit_models"));
  if (exported == nullptr || std::string_view(exported->version) != TACIT_VERSION)
    return unavailable(fmt::format("{} belongs to a different version of tacit", file));
  return {exported, exported->library};
}

const Module& module() {
  static const Module loaded = load_module();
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
