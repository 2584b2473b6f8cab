// Changes individual values of a recipe, for tuning and sweeps.
#pragma once

#include <string>

#include "method/recipe.h"

namespace tacit {

// Sets a numeric recipe value: an integer key ("delay"), or a component's argument ("outer.momentum").
// Without a dot, the inner optimizer's comes first ("lr"). Integers are rounded. Throws RuntimeError for an
// unknown name.
void adjust(Recipe& recipe, const std::string& name, double value);

// Returns the default recipe with the given keys set.
Recipe recipe_with(std::initializer_list<std::pair<std::string_view, std::string>> keys);

}  // namespace tacit
