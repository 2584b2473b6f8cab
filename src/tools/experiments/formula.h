// Formulas over the results of an experiment, such as loss[PGA] / loss[gossip] - 1. Evaluation is lazy:
// X[row], mean(X) and at(STEP, X) evaluate X again for another row, seed or step.
#pragma once

#include <functional>
#include <string_view>

namespace tacit::study {

struct FormulaContext;
using Formula = std::function<double(const FormulaContext&)>;

// Throws Error for a syntax error or an unknown name.
Formula parse_formula(std::string_view text);

}  // namespace tacit::study
