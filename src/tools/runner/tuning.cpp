#include "runner/tuning.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/error.h"
#include "base/text.h"

namespace tacit {
namespace {

constexpr int max_extensions = 4;
constexpr double worst = std::numeric_limits<double>::infinity();

std::vector<Trial>::const_iterator best(const std::vector<Trial>& trials) {
  return std::min_element(trials.begin(), trials.end(),
                          [](const Trial& a, const Trial& b) { return a.loss < b.loss; });
}

}  // namespace

double Grid::factor() const {
  return std::pow(high / low, 1.0 / (count - 1));
}

std::vector<double> Grid::values() const {
  std::vector<double> result;
  for (int k = 0; k < count; ++k)
    result.push_back(low * std::pow(high / low, static_cast<double>(k) / (count - 1)));
  return result;
}

Grid parse_grid(const std::string& text) {
  const std::string_view all = text;
  const std::size_t equals = std::min(all.find('='), all.size()), dots = all.find("..", equals);
  const std::size_t times = all.rfind('x');
  std::optional<double> low, high;
  std::optional<int> count;
  if (equals > 0 && dots != std::string::npos && times != std::string::npos && times > dots) {
    low = parse_number<double>(all.substr(equals + 1, dots - equals - 1));
    high = parse_number<double>(all.substr(dots + 2, times - dots - 2));
    count = parse_number<int>(all.substr(times + 1));
  }
  if (!low || !high || !count) fail("tune: cannot parse {}; write a grid like lr=0.01..1x7", text);
  Grid grid{text.substr(0, equals), *low, *high, *count};
  if (!(grid.low > 0) || !(grid.high > grid.low) || !std::isfinite(grid.high)) {
    fail("tune: grid bounds must satisfy 0 < low < high, got {}..{}", grid.low, grid.high);
  }
  if (grid.count < 3 || grid.count > 1000) {
    fail("tune: a grid must have 3 to 1000 values, got {}", grid.count);
  }
  return grid;
}

TuningResult tune(const Grid& grid, const std::function<double(double)>& loss_at) {
  const auto finite_loss = [&](double value) {
    const double loss = loss_at(value);
    return std::isfinite(loss) ? loss : worst;
  };
  TuningResult result;
  for (const double value : grid.values()) result.trials.push_back({value, finite_loss(value)});
  while (true) {
    const auto winner = best(result.trials);
    result.value = winner->value;
    const bool lowest = winner == result.trials.begin();
    result.at_boundary = lowest || winner + 1 == result.trials.end();
    if (!result.at_boundary || result.extended == max_extensions || winner->loss == worst) return result;
    const double beyond = lowest ? winner->value / grid.factor() : winner->value * grid.factor();
    double loss = worst;
    try {
      loss = finite_loss(beyond);
    } catch (const RuntimeError&) {
      // The value is outside the parameter's valid range.
    }
    result.trials.insert(lowest ? result.trials.begin() : result.trials.end(), {beyond, loss});
    ++result.extended;
  }
}

}  // namespace tacit
