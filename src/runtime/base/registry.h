// Registries of the components that a recipe can select by name.
#pragma once

#include <concepts>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/args.h"
#include "base/error.h"

namespace tacit {

// A registry entry. `make` reads the parameters and constructs the component. It is also called to list the
// parameters, so it must not open files.
template <class T>
struct RegistryEntry {
  std::string_view name;
  std::string_view help;
  std::unique_ptr<T> (*make)(Args&);
};

// The factory for a type that is constructible from Args or default-constructible.
template <class Derived, class T = Derived>
std::unique_ptr<T> make(Args& args) {
  if constexpr (std::constructible_from<Derived, Args&>) {
    return std::make_unique<Derived>(args);
  } else {
    return std::make_unique<Derived>();
  }
}

template <class T>
class Registry {
 public:
  constexpr Registry(std::string_view kind, std::span<const RegistryEntry<T>> items)
      : kind_(kind), items_(items) {}

  // Constructs the component that `spec` names. Throws Error, suggesting the closest name or parameter.
  [[nodiscard]] std::unique_ptr<T> make(const Spec& spec) const {
    for (const RegistryEntry<T>& item : items_) {
      if (item.name != spec.name) continue;
      Args args(spec);
      auto component = item.make(args);
      args.reject_unused();
      return component;
    }
    fail("unknown {} '{}'{}", kind_, spec.name, suggestion(spec.name, names()));
  }
  [[nodiscard]] std::unique_ptr<T> make(std::string_view text) const { return make(parse_spec(text)); }

  [[nodiscard]] std::vector<std::string> names() const {
    std::vector<std::string> result;
    for (const RegistryEntry<T>& item : items_) result.emplace_back(item.name);
    return result;
  }

  // Returns the parameters of `item` in positional order.
  [[nodiscard]] static std::vector<Parameter> parameters(const RegistryEntry<T>& item) {
    Args args = Args::for_introspection(std::string(item.name));
    (void)item.make(args);
    return args.parameters();
  }
  // The same for the component that `spec` names, if there is one.
  [[nodiscard]] std::vector<Parameter> parameters(const Spec& spec) const {
    for (const RegistryEntry<T>& item : items_) {
      if (item.name == spec.name) return parameters(item);
    }
    return {};
  }

  // Returns whether `spec` has an argument for a parameter, by name or by position.
  [[nodiscard]] bool has_argument(const Spec& spec, const std::string& name) const {
    return argument_index(spec, name) < spec.args.size();
  }
  // Replaces that argument, or adds it.
  void set_argument(Spec& spec, const std::string& name, Value value) const {
    const std::size_t index = argument_index(spec, name);
    if (index == spec.args.size()) spec.args.push_back({name, {}});
    spec.args[index].value = std::move(value);
  }

  [[nodiscard]] std::span<const RegistryEntry<T>> items() const { return items_; }

 private:
  // Returns the number of arguments if this one is absent.
  [[nodiscard]] std::size_t argument_index(const Spec& spec, const std::string& name) const {
    const std::vector<Parameter> known = parameters(spec);
    for (std::size_t index = 0; index < spec.args.size(); ++index) {
      const bool is_positional = spec.args[index].name.empty() && index < known.size();
      if ((is_positional ? known[index].name : spec.args[index].name) == name) return index;
    }
    return spec.args.size();
  }

  std::string_view kind_;  // for error messages: "codec"
  std::span<const RegistryEntry<T>> items_;
};

}  // namespace tacit
