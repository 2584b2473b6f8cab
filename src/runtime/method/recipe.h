// A recipe defines a method: which nodes communicate, when, and with which compression. This file parses and
// prints recipes; method.h constructs their policies.
#pragma once

#include <span>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "base/spec.h"

namespace tacit {

struct Recipe {
  std::string description;
  Spec gradients{"none", {}};
  Spec topology{"none", {}};
  Spec schedule{"never", {}};
  Spec codec{"dense", {}};
  double consensus_step_size = 1;
  long gossip_every = 1;
  Spec global_codec{"dense", {}};
  Spec outer{"average", {}};
  long outer_every = 1;
  std::string outer_on = "averages";
  std::string correction = "none";
  long group_size = 1;
  long fragments = 1;
  double merge = 0;
  long delay = 0;
  std::string delay_correction = "local_steps";
  std::string rescale = "none";
  Spec inner{"sgd", {{"lr", 0.1}}};
  std::string lr_scale = "none";
  std::string optimizer_state = "keep";
  long stop_check_every = 64;
  long seed = 0;
};

// Describes a recipe key, which is also a command-line flag.
struct RecipeKey {
  std::string_view name;
  std::string_view help;
  std::variant<Spec Recipe::*, long Recipe::*, double Recipe::*, std::string Recipe::*> field;
  long minimum = 0;                       // for integer keys; real-valued keys range from 0 to 1
  std::vector<std::string> choices = {};  // for string keys; empty allows any text
};

const std::vector<RecipeKey>& recipe_keys();

// Sets a key from its command-line text. Throws Error for an invalid value or an unknown key.
void set(Recipe& recipe, std::string_view key, std::string_view text);
std::string get(const Recipe& recipe, const RecipeKey& key);

// Parses a TOML recipe. `origin` names the source in error messages.
Recipe parse_recipe(std::string_view toml, std::string_view origin = "recipe");
// Prints all keys as TOML, so that the output does not depend on defaults. parse_recipe() reverses it.
std::string print(const Recipe& recipe);

// Returns whether `text` is inline TOML rather than a name or a path, which may also contain `=`.
bool is_recipe_text(const std::string& text);

// Loads a built-in recipe by name, or a .toml file by path.
Recipe load_recipe(const std::string& name_or_path);

// A recipe that is compiled into the library.
struct BuiltinRecipe {
  std::string_view name;
  std::string_view text;
};

// Returns the files of recipes/, in alphabetical order.
std::span<const BuiltinRecipe> library();

}  // namespace tacit
