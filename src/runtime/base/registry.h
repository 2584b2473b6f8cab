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
#include "base/extensions.h"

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
  using Factory = std::unique_ptr<T> (*)(Args&);

  // `extend` constructs the extensions of this kind, if there can be any.
  constexpr Registry(std::string_view kind, std::span<const RegistryEntry<T>> items, Factory extend = nullptr)
      : kind_(kind), items_(items), extend_(extend) {}

  // Constructs the component that `spec` names. Throws RuntimeError, suggesting the closest name or
  // parameter.
  [[nodiscard]] std::unique_ptr<T> make(const ParsedSpec& spec) const {
    const Factory factory = find(spec.name);
    if (factory == nullptr) fail("unknown {} '{}'{}", kind_, spec.name, suggestion(spec.name, names()));
    Args args(spec);
    auto component = factory(args);
    args.reject_unused();
    return component;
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
  [[nodiscard]] std::vector<Parameter> parameters(const ParsedSpec& spec) const {
    const Factory factory = find(spec.name);
    return factory == nullptr ? std::vector<Parameter>()
                              : parameters(RegistryEntry<T>{spec.name, "", factory});
  }

  // Returns whether `spec` has an argument for a parameter, by name or by position.
  [[nodiscard]] bool has_argument(const ParsedSpec& spec, const std::string& name) const {
    return argument_index(spec, parameters(spec), name) < spec.args.size();
  }
  // Replaces that argument, or adds it.
  void set_argument(ParsedSpec& spec, const std::string& name,
                    Value value) const {  // NOLINT(*-value-param): moved
    tacit::set_argument(spec, parameters(spec), name, std::move(value));
  }

  [[nodiscard]] std::span<const RegistryEntry<T>> items() const { return items_; }

 private:
  [[nodiscard]] Factory find(const std::string& name) const {
    for (const RegistryEntry<T>& item : items_) {
      if (item.name == name) return item.make;
    }
    return is_extension(name) ? extend_ : nullptr;
  }

  std::string_view kind_;  // for error messages: "codec"
  std::span<const RegistryEntry<T>> items_;
  Factory extend_;
};

}  // namespace tacit
