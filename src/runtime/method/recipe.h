// A recipe defines a method: which nodes communicate, when, and with which compression. This file parses and
// prints recipes; method.h constructs their policies.
#pragma once

#include <functional>
#include <span>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "base/args.h"

namespace tacit {

struct Recipe {
  std::string description;
  ParsedSpec gradients{"none", {}};
  ParsedSpec topology{"none", {}};
  ParsedSpec schedule{"never", {}};
  ParsedSpec codec{"dense", {}};
  double consensus_step_size = 1;
  long gossip_every = 1;
  ParsedSpec global_codec{"dense", {}};
  ParsedSpec outer{"average", {}};
  long outer_every = 1;
  std::string outer_on = "averages";
  std::string correction = "none";
  long group_size = 1;
  long fragments = 1;
  double merge = 0;
  long delay = 0;
  std::string delay_correction = "local_steps";
  std::string rescale = "none";
  ParsedSpec inner{"sgd", {{"lr", 0.1}}};
  std::string lr_scale = "none";
  std::string optimizer_state = "keep";
  long stop_check_every = 64;
  long seed = 0;
};

// Describes a recipe key.
struct RecipeKey {
  std::string_view name;
  std::string_view help;
  std::variant<ParsedSpec Recipe::*, long Recipe::*, double Recipe::*, std::string Recipe::*> field;
  long minimum = 0;                       // for integer keys; real-valued keys range from 0 to 1
  std::vector<std::string> choices = {};  // for string keys; empty allows any text
};

const std::vector<RecipeKey>& recipe_keys();

// Sets a key from its text. Throws RuntimeError for an invalid value or an unknown key.
void set(Recipe& recipe, std::string_view key, std::string_view text);
std::string get(const Recipe& recipe, const RecipeKey& key);

// Parses a TOML recipe. `origin` names the source in error messages.
Recipe parse_recipe(std::string_view toml, std::string_view origin = "recipe");
// Prints all keys as TOML, so that the output does not depend on defaults. parse_recipe() reverses it.
std::string print(const Recipe& recipe);

// Returns the recipe of a method, which is the name of a built-in recipe, `custom` or the path of a .toml
// file, with optional arguments: gossip-pga(period=8, topology=ring). An argument replaces a key, or sets a
// parameter of a component, such as `period` or `outer.lr`. Throws RuntimeError for any other. `prepare`
// changes the recipe before the arguments do.
Recipe load_recipe(const std::string& method, const std::function<void(Recipe&)>& prepare = {});

// Like load_recipe(), but throws RuntimeError for an argument of the inner optimizer, which a script would
// ignore.
Recipe load_script_recipe(const std::string& method);

// Returns a script's method in a form that does not refer to a recipe file.
std::string without_recipe_file(const std::string& method);

// Returns the parameters of the component that a key selects. Of `inner`, which the tools implement, it
// knows only those that have an argument.
std::vector<Parameter> component_parameters(const Recipe& recipe, ParsedSpec Recipe::*key);

// A recipe that is compiled into the library.
struct BuiltinRecipe {
  std::string_view name;
  std::string_view text;
};

// Returns the files of recipes/, in alphabetical order.
std::span<const BuiltinRecipe> library();

}  // namespace tacit
