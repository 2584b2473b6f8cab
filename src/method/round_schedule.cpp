#include "method/round_schedule.h"

#include <algorithm>
#include <utility>

namespace tacit {
namespace {

// Returns the last valid fragment boundary at or before `end`. A single row can be split anywhere.
std::size_t boundary(const Layout& layout, std::size_t end) {
  for (const Part& part : layout.parts) {
    if (end >= part.offset + part.size()) continue;
    return part.rows == 1 ? end : end - (end - part.offset) % part.cols;
  }
  return layout.size();
}

Fragment piece(const Layout& layout, std::size_t begin, std::size_t end) {
  Fragment fragment{begin, {}};
  for (const Part& part : layout.parts) {
    const std::size_t from = std::max(begin, part.offset);
    const std::size_t to = std::min(end, part.offset + part.size());
    if (from >= to) continue;
    const std::size_t cols = part.rows == 1 ? to - from : part.cols;
    fragment.layout.add(part.name, (to - from) / cols, cols, part.decay);
    fragment.layout.parts.back().table = part.table;
  }
  return fragment;
}

}  // namespace

std::vector<Fragment> cut(const Layout& layout, long count) {
  std::vector<Fragment> fragments;
  const auto pieces = static_cast<std::size_t>(count);
  std::size_t begin = 0;
  for (std::size_t k = 1; k <= pieces; ++k) {
    const std::size_t end = std::max(begin, boundary(layout, layout.size() * k / pieces));
    fragments.push_back(piece(layout, begin, end));
    begin = end;
  }
  return fragments;
}

RoundSchedule::RoundSchedule(const Method& method, const Horizon& horizon)
    : method_(method),
      horizon_(horizon),
      fragments_(method.recipe.fragments),
      spacing_(method.schedule->shortest() / fragments_),
      state_(method.schedule->start(horizon)),
      period_(state_->period()) {}

void RoundSchedule::begin(long step) {
  begun_ = step;
  state_ = method_.schedule->start({horizon_.steps - step, horizon_.steps_per_epoch, horizon_.nodes});
  period_ = period();
}

// Fragments take turns, so that each is averaged once per period.
Due RoundSchedule::due(long step) {
  step -= begun_;
  if (fragments_ == 1) return state_->at(step);
  if ((step + 1) % spacing_ != 0) return Due::nothing;
  fragment_ = static_cast<std::size_t>(((step + 1) / spacing_ - 1) % fragments_);
  return Due::everything;
}

// A longer delay would hold up gossip or, with streaming, discard more local progress.
bool RoundSchedule::stays_in_flight() const {
  return !method_.gossips() && !streams(method_.recipe);
}

StepRounds RoundSchedule::at(long step) {
  StepRounds now;
  now.due = due(step);
  const bool blocks = now.due == Due::blocking || now.due == Due::exact;
  now.lands = flight_.open && (flight_.due <= step || blocks);
  if (now.lands) {
    flight_.open = false;
    flown_ = stays_in_flight() ? step - flight_.left : 0;
  }
  if (now.due == Due::everything || blocks) flight_.owes_average = true;
  const bool gossips =
      method_.gossips() && now.due == Due::nothing && (step + 1) % method_.recipe.gossip_every == 0;
  if (flight_.open || !(flight_.owes_average || gossips)) return now;
  now.opens = std::exchange(flight_.owes_average, false) ? Opens::average : Opens::gossip;
  now.fragment = fragment_;
  now.flies = method_.recipe.lag > 0 && !blocks;
  if (now.flies) {
    flight_.open = true;
    flight_.left = step;
    flight_.due = step + (stays_in_flight() ? state_->flight(method_.recipe.lag) : method_.recipe.lag);
  }
  return now;
}

StepRounds RoundSchedule::end() {
  StepRounds now;
  now.lands = std::exchange(flight_.open, false);
  if (std::exchange(flight_.owes_average, false)) now.opens = Opens::average;
  now.fragment = fragment_;
  return now;
}

void RoundSchedule::close(long step) {
  const long now = period();
  const Reason reason = state_->reason();
  if (now == period_ && reason.what == reason_) return;
  change_ = {step + 1, period_, now, reason};
  period_ = now;
  reason_ = reason.what;
}

void RoundSchedule::carry(Archive& archive) {
  archive.scalar("average_pending", flight_.owes_average);
  long begun = begun_;
  archive.scalar("schedule_start_step", begun);
  if (begun != begun_) begin(begun);
  state_->carry(archive);
  period_ = period();
  reason_ = state_->reason().what;
}

}  // namespace tacit
