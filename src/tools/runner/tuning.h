// Grid search over one hyperparameter. The grid is extended while the best value is at its boundary.
#pragma once

#include <functional>
#include <string>
#include <vector>

namespace tacit {

// `count` geometrically spaced values from `low` to `high`.
struct Grid {
  std::string key;
  double low = 0, high = 0;
  int count = 0;

  [[nodiscard]] double factor() const;
  [[nodiscard]] std::vector<double> values() const;
};

// Parses e.g. "lr=0.01..1x7". Throws RuntimeError if the text is malformed.
Grid parse_grid(const std::string& text);

struct Trial {
  double value;
  double loss;  // infinite if the run diverged
};

struct TuningResult {
  double value = 0;
  std::vector<Trial> trials;  // in ascending order of value
  int extended = 0;           // number of values tried outside the grid
  bool at_boundary = false;   // the best value is still the smallest or largest tried
};

// Finds the value with the lowest loss. A non-finite loss, or a RuntimeError outside the grid, counts as
// infinite.
TuningResult tune(const Grid& grid, const std::function<double(double)>& loss_at);

}  // namespace tacit
