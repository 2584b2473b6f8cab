#pragma once

#include <cstddef>
#include <vector>

#include "kernels/buffer.h"

namespace tacit {

// The layout of a model's state other than its parameters: running means, as many running variances, and the
// hidden state of a recurrent model.
struct ModelBuffers {
  Layout statistics;  // one tensor for each layer with running statistics
  std::size_t hidden_state_size = 0;

  [[nodiscard]] std::size_t num_means() const { return statistics.size(); }
  [[nodiscard]] std::size_t size() const { return 2 * num_means() + hidden_state_size; }
  // Returns ones for the variances and zeros for all other elements.
  [[nodiscard]] std::vector<float> initial_values() const {
    std::vector<float> values(size());
    for (std::size_t i = num_means(); i < 2 * num_means(); ++i) values[i] = 1;
    return values;
  }
};

}  // namespace tacit
