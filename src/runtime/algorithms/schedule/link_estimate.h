// Filters the measurements of the `auto` schedule.
#pragma once

#include <algorithm>
#include <array>
#include <span>
#include <string_view>

#include "base/archive.h"

namespace tacit::schedule {

// The latest values of a measurement.
class History {
 public:
  static constexpr std::size_t capacity = 6;

  void add(double value) {
    std::shift_right(values_.begin(), values_.end(), 1);
    values_[0] = value;
  }
  void fill(double value) { values_.fill(value); }
  // Returns the minimum of the last `count` values.
  [[nodiscard]] double min(std::size_t count = capacity) const {
    return std::ranges::min(std::span(values_).first(count));
  }
  void serialize(Archive& archive, std::string_view name);

 private:
  std::array<double, capacity> values_{};
};

// The time per byte that the link has proven to sustain. It rises at once, but falls only in steps, because a
// traffic shaper delivers bursts at once and so makes a link that is not saturated seem faster than it is.
//
// A search for a higher rate begins with two small steps. Together they just exceed the known rate, which
// uses up a burst at little cost. If the link still has time to spare, it has become faster, and further
// steps follow quickly. If the link is almost idle, the search starts at once and these steps double the
// rate. Otherwise it holds the first steps for longer the more searches have failed.
class LinkEstimate {
 public:
  LinkEstimate() = default;
  explicit LinkEstimate(double probed_s_per_byte);

  [[nodiscard]] double s_per_byte() const { return s_per_byte_; }
  // Returns the time per byte of a transfer as large as the gradients. Small messages may fit in a traffic
  // shaper's burst, so they never prove that such a transfer is faster than the probe.
  [[nodiscard]] double saturated_s_per_byte() const { return std::max(s_per_byte_, probed_s_per_byte_); }
  // Adds one round's time per byte. Returns true if the estimate has fallen.
  bool observe(double s_per_byte);
  void serialize(Archive& archive);

 private:
  [[nodiscard]] bool is_idle() const;
  [[nodiscard]] bool is_near_last_search() const;
  [[nodiscard]] long rounds_per_step() const;
  void step_towards(double s_per_byte);

  History measured_;
  double probed_s_per_byte_ = 0;
  double s_per_byte_ = 0;
  long steps_ = 0;           // of the current search
  long rounds_ = 0;          // since the last step or slowdown
  bool may_double_ = false;  // this search has found the link almost idle

  // Earlier searches, which are forgotten once the estimate has stayed at another level.
  double search_start_ = 0;  // the estimate before the last one
  long searches_ = 0;
  bool has_doubled_ = false;  // if the estimate is back, a burst was too large for the small steps
  long rounds_away_ = 0;
};

}  // namespace tacit::schedule
