// The inner optimizers of built-in tasks. A training script has its own.
#pragma once

#include "method/method.h"

namespace tacit {

const Registry<InnerOptimizer>& inner_optimizers();

// Constructs a method with the recipe's `inner` optimizer. Throws RuntimeError for an unknown policy or
// argument.
MethodConfig make_method(const Recipe& recipe);

}  // namespace tacit
