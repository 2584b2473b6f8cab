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
struct Item {
  std::string_view name;
  std::string_view help;
  std::unique_ptr<T> (*make)(Args&);
};

// The factory for a type that is constructible from Args or default-constructible.
template <class Made, class T = Made>
std::unique_ptr<T> make(Args& args) {
  if constexpr (std::constructible_from<Made, Args&>) {
    return std::make_unique<Made>(args);
  } else {
    return std::make_unique<Made>();
  }
}

template <class T>
class Shelf {
 public:
  constexpr Shelf(std::string_view kind, std::span<const Item<T>> items) : kind_(kind), items_(items) {}

  // Constructs the component that `spec` names. Throws Error, suggesting the closest name or parameter.
  [[nodiscard]] std::unique_ptr<T> make(const Spelled& spelled) const {
    for (const Item<T>& item : items_) {
      if (item.name != spelled.name) continue;
      Args args(spelled);
      auto made = item.make(args);
      args.done();
      return made;
    }
    fail("unknown {} '{}'{}", kind_, spelled.name, suggestion(spelled.name, names()));
  }
  [[nodiscard]] std::unique_ptr<T> make(std::string_view text) const { return make(parse_spelled(text)); }

  [[nodiscard]] std::vector<std::string> names() const {
    std::vector<std::string> result;
    for (const Item<T>& item : items_) result.emplace_back(item.name);
    return result;
  }

  // Returns the parameters of `item` in positional order.
  [[nodiscard]] static std::vector<Parameter> parameters(const Item<T>& item) {
    Args args = Args::describing(std::string(item.name));
    (void)item.make(args);
    return args.parameters();
  }

  [[nodiscard]] std::string_view kind() const { return kind_; }
  [[nodiscard]] std::span<const Item<T>> items() const { return items_; }

 private:
  std::string_view kind_;
  std::span<const Item<T>> items_;
};

}  // namespace tacit
