#include "runner/adjust.h"

#include <cmath>

#include "optimizers/optimizers.h"

namespace tacit {
namespace {

template <class T>
void adjust_policy(const Registry<T>& registry, Spec& policy, const std::string& name, double value) {
  std::vector<std::string> numeric_names;
  for (const Parameter& parameter : registry.parameters(policy)) {
    const bool is_integer = parameter.type == "integer";
    if (!is_integer && parameter.type != "number") continue;
    numeric_names.push_back(parameter.name);
    if (parameter.name != name) continue;
    const Value converted = is_integer ? Value(static_cast<std::int64_t>(std::llround(value))) : Value(value);
    return registry.set_argument(policy, name, converted);
  }
  fail("{} has no numeric argument '{}'{}", policy.name, name, suggestion(name, numeric_names));
}

}  // namespace

void adjust(Recipe& recipe, const std::string& name, double value) {
  const auto dot = name.find('.');
  const bool dotted = dot != std::string::npos;
  const std::string owner = dotted ? name.substr(0, dot) : "inner";
  const std::string parameter = dotted ? name.substr(dot + 1) : name;
  const RecipeKey* policy = nullptr;
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name == name && std::holds_alternative<long Recipe::*>(key.field)) {
      return set(recipe, name, std::to_string(std::llround(value)));
    }
    if (key.name == owner && std::holds_alternative<Spec Recipe::*>(key.field)) policy = &key;
  }
  if (policy == nullptr) fail("unknown recipe policy '{}'; use POLICY.ARGUMENT, as in outer.momentum", owner);
  Spec& spec = recipe.*std::get<Spec Recipe::*>(policy->field);
  if (owner == "topology") return adjust_policy(topologies(), spec, parameter, value);
  if (owner == "schedule") return adjust_policy(schedules(), spec, parameter, value);
  if (owner == "outer") return adjust_policy(outer_optimizers(), spec, parameter, value);
  if (owner == "inner") return adjust_policy(inner_optimizers(), spec, parameter, value);
  adjust_policy(codecs(), spec, parameter, value);
}

Recipe recipe_with(std::initializer_list<std::pair<std::string_view, std::string>> keys) {
  Recipe recipe;
  for (const auto& [name, text] : keys) set(recipe, name, text);
  return recipe;
}

}  // namespace tacit
