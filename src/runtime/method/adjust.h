// Changes individual arguments of parsed specs.
#pragma once

#include <string>

#include "base/args.h"
#include "method/recipe.h"

namespace tacit {

// Sets argument `name` of a backend spec, replacing a named or positional value if there is one.
void set_backend_argument(Spec& backend, const std::string& name, Value value);
// Returns whether the spec gives that argument, by name or by position.
bool has_backend_argument(const Spec& backend, const std::string& name);

// Sets a numeric recipe value: an integer key ("delay"), a policy argument ("outer.momentum") or, without a
// dot, an argument of the inner optimizer ("lr"). Integers are rounded. Throws Error for an unknown name.
void adjust(Recipe& recipe, const std::string& name, double value);

}  // namespace tacit
