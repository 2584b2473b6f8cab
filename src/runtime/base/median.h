#pragma once

#include <algorithm>
#include <cstddef>
#include <vector>

namespace tacit {

// Returns the median of at least one value. For an even count, returns the larger of the middle two.
inline double median(std::vector<double> values) {
  const auto middle = values.begin() + static_cast<std::ptrdiff_t>(values.size() / 2);
  std::nth_element(values.begin(), middle, values.end());
  return *middle;
}

}  // namespace tacit
