#include "algorithms/schedule/link_estimate.h"

#include <fmt/format.h>

namespace tacit::schedule {
namespace {

// The gains of a search: small at first, then doubling up to a tenfold rate, then larger still.
constexpr long small_steps = 2, doubling_steps = 3;
constexpr double small_gain = 1.15, large_gain = 2, largest_gain = 4;
// Measured times, as fractions of the estimate.
constexpr double spare_fraction = 0.8, idle_fraction = 0.15;
// Durations in rounds.
constexpr long report_lag = 3;    // from a decision until its first measurement
constexpr long burst_rounds = 2;  // to use up a burst after the small steps
constexpr long min_hold = 16, max_hold = 128;

}  // namespace

void History::serialize(Archive& archive, std::string_view name) {
  for (std::size_t k = 0; k < capacity; ++k) archive.scalar(fmt::format("{}.{}", name, k), values_[k]);
}

// A probe is short and may underestimate the rate, so the first search takes large steps. It skips the first
// rounds, whose messages are too small to time.
LinkEstimate::LinkEstimate(double probed_s_per_byte)
    : probed_s_per_byte_(probed_s_per_byte),
      s_per_byte_(probed_s_per_byte),
      steps_(small_steps + 1),
      rounds_(1 - report_lag),
      may_double_(true) {
  measured_.fill(probed_s_per_byte);
}

bool LinkEstimate::observe(double s_per_byte) {
  measured_.add(s_per_byte);
  const double sustained = measured_.min(report_lag);
  if (sustained > (steps_ > 0 ? 1 : small_gain) * s_per_byte_) steps_ = rounds_ = 0;
  s_per_byte_ = std::max(s_per_byte_, sustained);

  rounds_away_ = is_near_last_search() ? 0 : rounds_away_ + 1;
  if (rounds_away_ > min_hold) {
    searches_ = 0;
    has_doubled_ = false;
  }
  if (++rounds_ < rounds_per_step()) return false;
  if (s_per_byte >= spare_fraction * s_per_byte_) {
    steps_ = 0;
    return false;
  }
  step_towards(s_per_byte);
  return true;
}

bool LinkEstimate::is_idle() const {
  return measured_.min(report_lag) <= idle_fraction * s_per_byte_;
}

bool LinkEstimate::is_near_last_search() const {
  return search_start_ / 1.5 < s_per_byte_ && s_per_byte_ < 2 * search_start_;
}

long LinkEstimate::rounds_per_step() const {
  if (steps_ > small_steps) return report_lag;
  if (has_doubled_ || !is_idle()) return searches_ > 1 ? max_hold : min_hold;
  return steps_ < small_steps ? report_lag : report_lag + burst_rounds;
}

void LinkEstimate::step_towards(double s_per_byte) {
  if (steps_ == 0) {
    searches_ = is_near_last_search() ? searches_ + 1 : 1;
    search_start_ = s_per_byte_;
    may_double_ = false;
  }
  may_double_ = may_double_ || is_idle();
  const bool is_large = ++steps_ > small_steps && may_double_;
  has_doubled_ = has_doubled_ || is_large;
  const double gain = !is_large                                ? small_gain
                      : steps_ <= small_steps + doubling_steps ? large_gain
                                                               : largest_gain;
  s_per_byte_ = std::max(s_per_byte, s_per_byte_ / gain);
  rounds_ = 0;
}

void LinkEstimate::serialize(Archive& archive) {
  measured_.serialize(archive, "s_per_byte");
  archive.scalar("probed_s_per_byte", probed_s_per_byte_);
  archive.scalar("estimated_s_per_byte", s_per_byte_);
  archive.scalar("search_steps", steps_);
  archive.scalar("search_rounds", rounds_);
  archive.scalar("may_double", may_double_);
  archive.scalar("search_start", search_start_);
  archive.scalar("searches", searches_);
  archive.scalar("has_doubled", has_doubled_);
  archive.scalar("rounds_away", rounds_away_);
}

}  // namespace tacit::schedule
