// The spec strings of whole methods; see load_recipe().
#include <fmt/ranges.h>

#include <algorithm>

#include "base/extensions.h"
#include "base/system.h"
#include "method/method.h"

namespace tacit {
namespace {

constexpr const char* empty_recipe_name = "custom";

// A path need not be a valid name, unless it has arguments.
ParsedSpec parse_method(const std::string& method) {
  if (method.ends_with(".toml")) return {method, {}};
  try {
    return parse_spec(method);
  } catch (const RuntimeError& error) {
    fail("{}; write a method like 'gossip-pga(period=8, topology=ring)'", error.what());
  }
}

Recipe base_recipe(const std::string& name) {
  if (name == empty_recipe_name) return {};
  std::vector<std::string> known;
  for (const BuiltinRecipe& recipe : library()) {
    if (recipe.name == name) return parse_recipe(recipe.text, recipe.name);
    known.emplace_back(recipe.name);
  }
  if (is_extension(name))
    fail("{0} is a component, not a method; write for example 'local(schedule={0})'", name);
  if (!name.ends_with(".toml"))
    fail("unknown recipe '{}' (a recipe file must end in .toml){}", name, suggestion(name, known));
  const auto text = try_read_file(name);
  if (!text) fail("{}: cannot be opened; see `tacit list recipes` for the built-in recipes", name);
  return parse_recipe(*text, name);
}

bool is_recipe_key(const std::string& name) {
  return std::ranges::count(recipe_keys(), name, &RecipeKey::name) > 0;
}

struct ComponentParameter {
  ParsedSpec Recipe::*key;
  std::string name, qualified_name;
};

// Leaves out the components that do nothing, such as the codec of a method without gossip.
std::vector<ComponentParameter> parameters_of(const Recipe& recipe) {
  const Recipe defaults;
  std::vector<ComponentParameter> all;
  for (const RecipeKey& key : recipe_keys()) {
    const auto* const field = std::get_if<ParsedSpec Recipe::*>(&key.field);
    if (field == nullptr || (*field != &Recipe::inner && recipe.**field == defaults.**field)) continue;
    for (const Parameter& parameter : component_parameters(recipe, *field))
      all.push_back({*field, parameter.name, fmt::format("{}.{}", key.name, parameter.name)});
  }
  return all;
}

void set_parameter(Recipe& recipe, const std::string& method, const Argument& argument) {
  std::vector<std::string> names, matching_names;
  const std::vector<ComponentParameter> known = parameters_of(recipe);
  const ComponentParameter* match = nullptr;
  for (const ComponentParameter& parameter : known) {
    names.push_back(parameter.name);
    if (argument.name != parameter.name && argument.name != parameter.qualified_name) continue;
    matching_names.push_back(parameter.qualified_name);
    match = &parameter;
  }
  if (match == nullptr) {
    std::vector<std::string> candidates = names;
    for (const RecipeKey& key : recipe_keys()) candidates.emplace_back(key.name);
    const std::string hint = suggestion(argument.name, candidates);
    fail("{} has no parameter '{}'{} It takes {}, and the keys in `tacit list keys`", method, argument.name,
         hint.ends_with('?') ? hint : ".", fmt::join(names, ", "));
  }
  if (matching_names.size() > 1)
    fail("{}: '{}' is ambiguous; write {}", method, argument.name, fmt::join(matching_names, " or "));
  set_argument(recipe.*match->key, component_parameters(recipe, match->key), match->name, argument.value);
}

// An extension may name a parameter like a key. The name means the key once the parameter has its value.
void check_unambiguous_key(const Recipe& recipe, const std::string& method, const std::string& name) {
  for (const RecipeKey& key : recipe_keys()) {
    const auto* const field = std::get_if<ParsedSpec Recipe::*>(&key.field);
    if (field == nullptr || key.name == name || !is_extension((recipe.**field).name)) continue;
    if (std::ranges::count(component_parameters(recipe, *field), name, &Parameter::name) >
        std::ranges::count((recipe.**field).args, name, &Argument::name)) {
      fail("{0}: '{1}' is both a key and a parameter of {2}; give the parameter its value as {3}.{1}", method,
           name, (recipe.**field).name, key.name);
    }
  }
}

}  // namespace

std::vector<Parameter> component_parameters(const Recipe& recipe, ParsedSpec Recipe::*key) {
  const ParsedSpec& spec = recipe.*key;
  if (key == &Recipe::topology) return topologies().parameters(spec);
  if (key == &Recipe::schedule) return schedules().parameters(spec);
  if (key == &Recipe::outer) return outer_optimizers().parameters(spec);
  if (key != &Recipe::inner) return codecs().parameters(spec);
  std::vector<Parameter> given;
  for (const Argument& argument : spec.args) given.push_back({argument.name, "", "", ""});
  return given;
}

// Keys come first, so that a parameter may belong to a component that the same spec selects.
Recipe load_recipe(const std::string& method, const std::function<void(Recipe&)>& prepare) {
  const ParsedSpec spec = parse_method(method);
  Recipe recipe = base_recipe(spec.name);
  if (prepare) prepare(recipe);
  for (const Argument& argument : spec.args) {
    if (argument.name.empty()) fail("{}: each argument needs a name, as in 'local(period=8)'", method);
    if (std::ranges::count(spec.args, argument.name, &Argument::name) > 1)
      fail("{}: {} is given twice", method, argument.name);
    if (!is_recipe_key(argument.name)) continue;
    const auto* const text = std::get_if<std::string>(&argument.value);
    set(recipe, argument.name, text != nullptr ? *text : print(argument.value));
  }
  for (const Argument& argument : spec.args) {
    if (!is_recipe_key(argument.name)) set_parameter(recipe, spec.name, argument);
  }
  for (const Argument& argument : spec.args) {
    if (is_recipe_key(argument.name)) check_unambiguous_key(recipe, spec.name, argument.name);
  }
  return recipe;
}

std::string without_recipe_file(const std::string& method) {
  if (!parse_method(method).name.ends_with(".toml")) return method;
  const Recipe recipe = load_script_recipe(method);
  const std::vector<std::string> differing = differing_keys({}, recipe);
  std::vector<std::string> arguments;
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name != "inner" && std::ranges::count(differing, key.name) > 0)
      arguments.push_back(fmt::format("{}={}", key.name, get(recipe, key)));
  }
  return fmt::format("{}({})", empty_recipe_name, fmt::join(arguments, ", "));
}

Recipe load_script_recipe(const std::string& method) {
  Recipe recipe = load_recipe(method);
  if (recipe.inner != base_recipe(parse_method(method).name).inner)
    fail("{}: the training script has its own optimizer; set its options there", method);
  return recipe;
}

}  // namespace tacit
