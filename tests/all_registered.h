// Instantiates every entry of a registry, for property tests.
#pragma once

#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "base/registry.h"

namespace tacit {

template <class T>
using Named = std::vector<std::pair<std::string, std::unique_ptr<T>>>;

// Returns every entry with its defaults (required parameters get their smallest valid value), so that new
// entries are tested automatically, followed by `specs`.
template <class T>
Named<T> all_registered(const Registry<T>& registry, const std::vector<std::string>& specs = {}) {
  Named<T> all;
  for (const RegistryEntry<T>& item : registry.items()) {
    Args args = Args::for_introspection(std::string(item.name));
    all.emplace_back(item.name, item.make(args));
  }
  for (const std::string& spec : specs) all.emplace_back(spec, registry.make(spec));
  return all;
}

}  // namespace tacit
