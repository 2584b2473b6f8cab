#include "method/adjust.h"

#include <algorithm>
#include <cmath>

#include "method/method.h"
#include "world/world.h"

namespace tacit {
namespace {

template <class T>
std::vector<Parameter> parameters_of(const Shelf<T>& shelf, const Spelled& policy) {
  for (const Item<T>& item : shelf.items()) {
    if (item.name == policy.name) return Shelf<T>::parameters(item);
  }
  return {};
}

// Returns the index of an argument, or the argument count if it is absent. `known` lists the policy's
// parameters in positional order.
std::size_t place_of(const Spelled& policy, const std::vector<Parameter>& known, const std::string& name) {
  const std::vector<Argument>& args = policy.args;
  for (std::size_t place = 0; place < args.size(); ++place) {
    const bool named = !args[place].name.empty();
    if (named ? args[place].name == name : place < known.size() && known[place].name == name) return place;
  }
  return args.size();
}

void set_parameter(Spelled& policy, const std::vector<Parameter>& known, const std::string& name,
                   Value value) {
  const std::size_t place = place_of(policy, known, name);
  if (place == policy.args.size()) policy.args.push_back({name, {}});
  policy.args[place].value = std::move(value);
}

std::vector<Parameter> parameters_of(std::string_view key, const Spelled& policy) {
  if (key == "topology") return parameters_of(topologies(), policy);
  if (key == "schedule") return parameters_of(schedules(), policy);
  if (key == "outer") return parameters_of(outers(), policy);
  if (key == "inner") return parameters_of(inners(), policy);
  return parameters_of(codecs(), policy);
}

void adjust_policy(Spelled& policy, std::string_view key, const std::string& name, double value) {
  const auto known = parameters_of(key, policy);
  std::vector<std::string> numbers;
  for (const Parameter& parameter : known) {
    const bool whole = parameter.type == "integer";
    if (!whole && parameter.type != "number") continue;
    numbers.push_back(parameter.name);
    if (parameter.name != name) continue;
    const Value given = whole ? Value(static_cast<std::int64_t>(std::llround(value))) : Value(value);
    return set_parameter(policy, known, name, given);
  }
  fail("{} {} has no numeric argument '{}'{}", key, policy.name, name, suggestion(name, numbers));
}

}  // namespace

void set_in_world(Spelled& world, const std::string& name, Value value) {
  set_parameter(world, parameters_of(worlds(), world), name, std::move(value));
}

bool given_in_world(const Spelled& world, const std::string& name) {
  return place_of(world, parameters_of(worlds(), world), name) < world.args.size();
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
    if (key.name == owner && std::holds_alternative<Spelled Recipe::*>(key.field)) policy = &key;
  }
  if (policy == nullptr) fail("unknown recipe policy '{}'; use POLICY.ARGUMENT, as in outer.momentum", owner);
  adjust_policy(recipe.*std::get<Spelled Recipe::*>(policy->field), owner, parameter, value);
}

}  // namespace tacit
