#pragma once

#include <cstddef>
#include <vector>

#include "math/buffer.h"

namespace tacit {

// The layout of a model's state other than its parameters: running means, as many running variances, and the
// hidden state of a recurrent model.
struct Carried {
  Layout statistics;  // one tensor for each layer with running statistics
  std::size_t memory = 0;

  [[nodiscard]] std::size_t means() const { return statistics.size(); }
  [[nodiscard]] std::size_t size() const { return 2 * means() + memory; }
  // Returns ones for the variances and zeros for all other elements.
  [[nodiscard]] std::vector<float> begun() const {
    std::vector<float> values(size());
    for (std::size_t i = means(); i < 2 * means(); ++i) values[i] = 1;
    return values;
  }
};

}  // namespace tacit
