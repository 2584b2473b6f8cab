#include "base/extensions.h"

#include <dlfcn.h>

#include <filesystem>
#include <map>
#include <optional>

#include "base/mutex.h"

namespace tacit {
namespace {

struct AddedExtensions {
  Mutex mutex;
  std::map<std::string, extension::Factory> by_name TACIT_GUARDED_BY(mutex);
};

AddedExtensions& added_extensions() {
  static AddedExtensions all;
  return all;
}

std::optional<extension::Factory> find_added(const std::string& name) {
  AddedExtensions& added = added_extensions();
  const MutexLock lock(added.mutex);
  const auto found = added.by_name.find(name);
  return found == added.by_name.end() ? std::nullopt : std::optional(found->second);
}

void check_abi(const std::string& name, const extension::Factory& factory) {
  if (factory.abi != TACIT_ABI)
    fail("{} was compiled for ABI version {}, but tacit has {}; rebuild it", name, factory.abi, TACIT_ABI);
}

}  // namespace

bool is_extension(const std::string& name) {
  return name.ends_with(".so") || name.ends_with(".py") || find_added(name);
}

bool has_extension(const ParsedSpec& spec) {
  return is_extension(spec.name) || std::ranges::any_of(spec.args, [](const Argument& argument) {
           const auto* const inner = std::get_if<ParsedSpec>(&argument.value);
           return inner != nullptr && has_extension(*inner);
         });
}

void add_extension(const std::string& name, const extension::Factory& factory) {
  check_abi(name, factory);
  AddedExtensions& added = added_extensions();
  const MutexLock lock(added.mutex);
  const extension::Factory& known = added.by_name.try_emplace(name, factory).first->second;
  if (known.period_rule != factory.period_rule || known.topology != factory.topology ||
      known.codec != factory.codec)
    fail("another extension already has the name '{}'", name);
}

extension::Factory find_extension(const std::string& name) {
  if (const auto factory = find_added(name)) return *factory;
  if (name.ends_with(".py"))
    fail("{}: only a period rule can be written in Python; see tacit/extension.h", name);
  void* const library = dlopen(std::filesystem::absolute(name).c_str(), RTLD_NOW | RTLD_LOCAL);
  // NOLINTNEXTLINE(concurrency-mt-unsafe): each thread has its own message
  if (library == nullptr) fail("cannot load the extension {}: {}", name, dlerror());
  const auto* const factory = static_cast<const extension::Factory*>(dlsym(library, "tacit_extension"));
  if (factory == nullptr) fail("{} exports no extension; add TACIT_EXTENSION(YourClass) to its source", name);
  check_abi(name, *factory);
  return *factory;
}

}  // namespace tacit
