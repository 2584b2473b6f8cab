#include "runner/adjust.h"

#include <algorithm>
#include <cmath>

#include "optimizers/optimizers.h"

namespace tacit {
namespace {

void adjust_policy(const std::vector<Parameter>& known, ParsedSpec& policy, const std::string& name,
                   double value) {
  std::vector<std::string> numeric_names;
  for (const Parameter& parameter : known) {
    const bool is_integer = parameter.type == "integer";
    if (!is_integer && parameter.type != "number") continue;
    numeric_names.push_back(parameter.name);
    if (parameter.name != name) continue;
    const Value converted = is_integer ? Value(static_cast<std::int64_t>(std::llround(value))) : Value(value);
    return set_argument(policy, known, name, converted);
  }
  fail("{} has no numeric argument '{}'{}", policy.name, name, suggestion(name, numeric_names));
}

// Returns the key of the only component with this parameter, or else the inner optimizer's.
std::string owner_of(const Recipe& recipe, const std::string& parameter) {
  const auto has_it = [&](const std::vector<Parameter>& known) {
    return std::ranges::count(known, parameter, &Parameter::name) > 0;
  };
  if (has_it(inner_optimizers().parameters(recipe.inner))) return "inner";
  std::vector<std::string> owners;
  for (const RecipeKey& key : recipe_keys()) {
    const auto* const field = std::get_if<ParsedSpec Recipe::*>(&key.field);
    if (field != nullptr && has_it(component_parameters(recipe, *field))) owners.emplace_back(key.name);
  }
  if (owners.size() > 1)
    fail("'{0}' is ambiguous; write {1}.{0} or {2}.{0}", parameter, owners[0], owners[1]);
  return owners.empty() ? "inner" : owners.front();
}

}  // namespace

void adjust(Recipe& recipe, const std::string& name, double value) {
  const auto dot = name.find('.');
  const bool dotted = dot != std::string::npos;
  const std::string owner = dotted ? name.substr(0, dot) : owner_of(recipe, name);
  const std::string parameter = dotted ? name.substr(dot + 1) : name;
  const RecipeKey* policy = nullptr;
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name == name && std::holds_alternative<long Recipe::*>(key.field)) {
      return set(recipe, name, std::to_string(std::llround(value)));
    }
    if (key.name == owner && std::holds_alternative<ParsedSpec Recipe::*>(key.field)) policy = &key;
  }
  if (policy == nullptr) fail("unknown recipe policy '{}'; use POLICY.ARGUMENT, as in outer.momentum", owner);
  const auto field = std::get<ParsedSpec Recipe::*>(policy->field);
  adjust_policy(
      owner == "inner" ? inner_optimizers().parameters(recipe.inner) : component_parameters(recipe, field),
      recipe.*field, parameter, value);
}

Recipe recipe_with(std::initializer_list<std::pair<std::string_view, std::string>> keys) {
  Recipe recipe;
  for (const auto& [name, text] : keys) set(recipe, name, text);
  return recipe;
}

}  // namespace tacit
