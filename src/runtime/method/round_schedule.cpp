#include "method/round_schedule.h"

#include <utility>

namespace tacit {
namespace {

// Returns the last valid fragment boundary at or before `end`. A single row can be split anywhere.
std::size_t boundary(const Layout& layout, std::size_t end) {
  for (const TensorInfo& part : layout.tensors) {
    if (end >= part.offset + part.size()) continue;
    return part.rows == 1 ? end : end - (end - part.offset) % part.cols;
  }
  return layout.size();
}

Fragment make_fragment(const Layout& layout, std::size_t begin, std::size_t end) {
  Fragment fragment{begin, {}};
  for (const TensorInfo& part : layout.tensors) {
    const std::size_t from = std::max(begin, part.offset);
    const std::size_t to = std::min(end, part.offset + part.size());
    if (from >= to) continue;
    const std::size_t cols = part.rows == 1 ? to - from : part.cols;
    fragment.layout.add(part.name, (to - from) / cols, cols, part.decay);
    fragment.layout.tensors.back().is_embedding = part.is_embedding;
  }
  return fragment;
}

}  // namespace

std::vector<Fragment> split_layout(const Layout& layout, long count) {
  std::vector<Fragment> fragments;
  const auto fragment_count = static_cast<std::size_t>(count);
  std::size_t begin = 0;
  for (std::size_t k = 1; k <= fragment_count; ++k) {
    const std::size_t end = std::max(begin, boundary(layout, layout.size() * k / fragment_count));
    fragments.push_back(make_fragment(layout, begin, end));
    begin = end;
  }
  return fragments;
}

RoundSchedule::RoundSchedule(const MethodConfig& method, const Horizon& horizon)
    : method_(method),
      horizon_(horizon),
      spacing_(method.schedule->min_period / method.recipe.fragments),
      state_(method.schedule->start(horizon)),
      period_(state_->period()) {}

void RoundSchedule::begin(long step) {
  start_step_ = step;
  state_ = method_.schedule->start({horizon_.steps - step, horizon_.steps_per_epoch, horizon_.nodes, step});
  period_ = period();
}

// Fragments take turns, so that each is averaged once per period.
SyncAction RoundSchedule::due(long step) {
  step -= start_step_;
  if (method_.recipe.fragments == 1) return state_->at(step);
  if ((step + 1) % spacing_ != 0) return SyncAction::none;
  fragment_ = static_cast<std::size_t>(((step + 1) / spacing_ - 1) % method_.recipe.fragments);
  return SyncAction::parameters;
}

long RoundSchedule::delay() const {
  const long minimum = method_.recipe.delay;
  return minimum > 0 && schedule_sets_delay() ? state_->in_flight_steps(minimum) : minimum;
}

StepRounds RoundSchedule::at(long step) {
  StepRounds rounds;
  rounds.due = due(step);
  if (rounds.due == SyncAction::gradients) {
    shared_model_is_stale_ = method_.schedule->adapts_to_link;
  } else if (shared_model_is_stale_) {
    rounds.due = SyncAction::exact;
  }
  rounds.message = sent_ = state_->message_plan();
  const bool blocks = rounds.due == SyncAction::blocking || rounds.due == SyncAction::exact;
  rounds.applies_delayed = delay_timing_.open && (delay_timing_.due_step <= step || blocks);
  if (rounds.applies_delayed) {
    delay_timing_.open = false;
    last_delay_ = schedule_sets_delay() ? step - delay_timing_.sent_step : 0;
  }
  if (rounds.due == SyncAction::parameters || blocks) delay_timing_.average_pending = true;
  // In Algorithm 1 of Chen et al. 2021, a global average takes the place of that step's gossip.
  const bool gossips =
      method_.gossips() && rounds.due == SyncAction::none && (step + 1) % method_.recipe.gossip_every == 0;
  if (delay_timing_.open || !(delay_timing_.average_pending || gossips)) return rounds;
  rounds.starts =
      std::exchange(delay_timing_.average_pending, false) ? RoundType::average : RoundType::gossip;
  rounds.fragment = fragment_;
  rounds.is_delayed = method_.recipe.delay > 0 && !blocks;
  if (rounds.is_delayed) {
    delay_timing_.open = true;
    delay_timing_.sent_step = step;
    delay_timing_.due_step = step + delay();
  }
  return rounds;
}

StepRounds RoundSchedule::end() {
  StepRounds rounds;
  rounds.applies_delayed = std::exchange(delay_timing_.open, false);
  // A pipelined round leaves its all-gather to the next one.
  if (std::exchange(delay_timing_.average_pending, false) || (rounds.applies_delayed && sent_.scatters))
    rounds.starts = RoundType::average;
  rounds.fragment = fragment_;
  rounds.message = sent_;
  if (shared_model_is_stale_) rounds.due = SyncAction::exact;
  return rounds;
}

void RoundSchedule::close(long step) {
  const long current = period();
  const Reason reason = state_->reason();
  const MessagePlan message = state_->message_plan();
  if (current == period_ && reason.label == reason_ && message == message_) return;
  change_ = {step + 1, period_, current, reason, message};
  message_ = message;
  period_ = current;
  reason_ = reason.label;
}

void RoundSchedule::serialize(Archive& archive) {
  archive.scalar("average_pending", delay_timing_.average_pending);
  if (method_.schedule->adapts_to_link) archive.scalar("shared_model_is_stale", shared_model_is_stale_);
  long start_step = start_step_;
  archive.scalar("schedule_start_step", start_step);
  if (start_step != start_step_) begin(start_step);
  state_->serialize(archive);
  period_ = period();
  reason_ = state_->reason().label;
  message_ = sent_ = state_->message_plan();
}

}  // namespace tacit
