#include "method/adjust.h"

#include <cmath>

#include "backends/backend.h"
#include "method/method.h"

namespace tacit {
namespace {

template <class T>
std::vector<Parameter> parameters_of(const Registry<T>& registry, const Spec& policy) {
  for (const RegistryEntry<T>& item : registry.items()) {
    if (item.name == policy.name) return Registry<T>::parameters(item);
  }
  return {};
}

// Returns the index of an argument, or the argument count if it is absent. `known` lists the policy's
// parameters in positional order.
std::size_t argument_index(const Spec& policy, const std::vector<Parameter>& known, const std::string& name) {
  const std::vector<Argument>& args = policy.args;
  for (std::size_t index = 0; index < args.size(); ++index) {
    const bool named = !args[index].name.empty();
    if (named ? args[index].name == name : index < known.size() && known[index].name == name) return index;
  }
  return args.size();
}

void set_parameter(Spec& policy, const std::vector<Parameter>& known, const std::string& name, Value value) {
  const std::size_t index = argument_index(policy, known, name);
  if (index == policy.args.size()) policy.args.push_back({name, {}});
  policy.args[index].value = std::move(value);
}

std::vector<Parameter> parameters_of(std::string_view key, const Spec& policy) {
  if (key == "topology") return parameters_of(topologies(), policy);
  if (key == "schedule") return parameters_of(schedules(), policy);
  if (key == "outer") return parameters_of(outer_optimizers(), policy);
  if (key == "inner") return parameters_of(inner_optimizers(), policy);
  return parameters_of(codecs(), policy);
}

void adjust_policy(Spec& policy, std::string_view key, const std::string& name, double value) {
  const auto known = parameters_of(key, policy);
  std::vector<std::string> numeric_names;
  for (const Parameter& parameter : known) {
    const bool is_integer = parameter.type == "integer";
    if (!is_integer && parameter.type != "number") continue;
    numeric_names.push_back(parameter.name);
    if (parameter.name != name) continue;
    const Value converted = is_integer ? Value(static_cast<std::int64_t>(std::llround(value))) : Value(value);
    return set_parameter(policy, known, name, converted);
  }
  fail("{} {} has no numeric argument '{}'{}", key, policy.name, name, suggestion(name, numeric_names));
}

}  // namespace

void set_backend_argument(Spec& backend, const std::string& name, Value value) {
  set_parameter(backend, parameters_of(backends(), backend), name, std::move(value));
}

bool has_backend_argument(const Spec& backend, const std::string& name) {
  return argument_index(backend, parameters_of(backends(), backend), name) < backend.args.size();
}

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
  adjust_policy(recipe.*std::get<Spec Recipe::*>(policy->field), owner, parameter, value);
}

}  // namespace tacit
