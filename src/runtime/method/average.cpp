#include "method/average.h"

#include <cmath>

#include "method/extremes.h"

namespace tacit {

AverageScalars::AverageScalars(NodeContext& node)
    : node_(node), scale_(node.method.inner->normalizes_updates()) {}

// The weight is the number of samples since the last round. Weights are uniform if models already mix through
// gossip or groups, or if the schedule measures consensus distance. Under push-sum, no mass may be left out.
//
// An optimizer like Adam divides by the gradient's noise, which has already lengthened an update by the
// square root of its samples. The weight of a lookahead round supplies only the other root.
double AverageScalars::next_weight() const {
  const MethodConfig& method = node_.method;
  const bool lacks_update = node_.batch.out_of_data || node_.update_rejected;
  const bool may_abstain = lacks_update && !node_.config.push_sum;
  const long long count = std::max(node_.stats.samples, may_abstain ? 0LL : 1LL);
  const bool uniform =
      method.gossips() || method.recipe.group_size > 1 || method.schedule->wants_consensus_distance;
  const auto weight = static_cast<double>(uniform ? std::min(count, 1LL) : count);
  return method.looks_ahead && method.inner->normalizes_updates() ? std::sqrt(weight) : weight;
}

void AverageScalars::open(const UpdateScale::Update& update) {
  weight_ = next_weight();
  Votes votes = node_.votes;
  votes.abstained = weight_ > 0 ? 0 : 1;
  const auto [first, second] = votes.pack();
  const bool measures = node_.method.schedule->wants_consensus_distance && weight_ > 0;
  const PeriodStats stats = std::exchange(node_.stats, {});
  node_.weight_decay.encode();
  sums_ = {first,
           second,
           stats.loss_sum,
           stats.loss_count,
           measures ? update.squared_norm : 0.0,
           stats.timed_steps > 0 ? stats.computed_s / stats.timed_steps : 0.0,
           stats.waited_s};
  if (node_.method.schedule->adapts_to_link) share_times(stats);
  if (node_.method.rescales && node_.rounds.due != SyncAction::exact && weight_ > 0)
    UpdateScale::write_scalars(update, stats.lr_sum, scale_scalars());
  unapplied_samples_ = stats.samples;
  sent_ = sums_;
  cost = {};
}

// `lr_sum` is not restored, because the aborted update has become part of the residual.
void AverageScalars::roll_back() {
  node_.stats.samples += std::exchange(unapplied_samples_, 0);
}

void AverageScalars::share_times(const PeriodStats& stats) {
  shared_bytes_ = cost.bytes;
  sums_[reserved_term] = node_.batch.reserved_link;
  sums_[step_term] = maximum_term(stats.computed_s / std::max(1.0, stats.timed_steps));
  sums_[codec_term] = maximum_term(cost.codec_s);
  sums_[received_term] = minimum_term(cost.received_s);
  sums_[confirmed_term] = minimum_term(cost.confirmed_s);
}

RoundTimes AverageScalars::shared_times() const {
  constexpr double time_slice_s = 0.004;  // a background thread may wait this long for a busy CPU
  constexpr double max_reserved = 0.9;
  const double nodes = node_.engine.size();
  return {shared_bytes_,
          minimum_of(sums_[received_term], nodes),
          minimum_of(sums_[confirmed_term], nodes),
          maximum_of(sums_[step_term], nodes),
          maximum_of(sums_[codec_term], nodes),
          node_.engine.overlaps_rounds(),
          node_.engine.has_async_progress() ? time_slice_s : 0,
          std::min(sums_[reserved_term], max_reserved)};
}

bool AverageScalars::is_idle() const {
  const Votes totals = vote_totals();
  const bool has_ended = node_.storage != nullptr && totals.out_of_data == node_.engine.size();
  return totals.abstained == node_.engine.size() && has_ended;
}

double AverageScalars::mean_squared_norm() const {
  return sums_[distance] / (node_.engine.size() - vote_totals().abstained);
}

void AverageScalars::close(double consensus_distance) {
  ++node_.global_rounds;
  unapplied_samples_ = 0;
  node_.vote_totals = vote_totals();
  const AverageStats stats = statistics(consensus_distance);
  node_.schedule.on_shared_model_updated();
  if (node_.method.rescales) update_scale();
  // A training script that is out of data does not know the current learning rate, so the period is frozen.
  if (node_.storage == nullptr || node_.vote_totals.out_of_data == 0) node_.schedule.on_average(stats);
}

void AverageScalars::update_scale() {
  const int nodes = node_.engine.size();
  const auto energies = UpdateScale::energies(scale_scalars(), nodes - node_.vote_totals.abstained);
  if (scale_.observe(energies, node_.global_rounds)) ++node_.back_offs;
}

AverageStats AverageScalars::statistics(double consensus_distance) const {
  const ScheduleConfig& schedule = *node_.method.schedule;
  const long step = node_.batch.step;
  const int nodes = node_.engine.size();
  const double drift = schedule.wants_consensus_distance ? consensus_distance : std::nan("");
  const double previous_lr = step > 0 ? node_.method.lr(step - 1, node_.horizon) : 0;
  AverageStats stats{step, sums_[losses] / sums_[batches], drift, node_.lr(), previous_lr};
  if (schedule.wants_times) {
    stats.compute_s = sums_[compute_s] / nodes;
    stats.wait_s = sums_[wait_s] / nodes;
  }
  if (schedule.adapts_to_link) stats.times = shared_times();
  return stats;
}

void AverageScalars::serialize(Archive& archive) {
  archive.scalar("samples", node_.stats.samples);
  archive.scalar("loss_sum", node_.stats.loss_sum);
  archive.scalar("loss_count", node_.stats.loss_count);
  if (node_.method.rescales) archive.scalar("lr_sum", node_.stats.lr_sum);
  node_.weight_decay.serialize(archive);
  if (node_.method.schedule->adapts_to_link) {
    archive.scalar("bytes", cost.bytes);
    archive.scalar("received_s", cost.received_s);
    archive.scalar("confirmed_s", cost.confirmed_s);
    archive.scalar("codec_s", cost.codec_s);
    archive.scalar("shared_bytes", shared_bytes_);
  }
  if (node_.method.schedule->wants_times || node_.method.looks_ahead) {
    archive.scalar("compute_s", node_.stats.computed_s);
    archive.scalar("timed_steps", node_.stats.timed_steps);
    archive.scalar("wait_s", node_.stats.waited_s);
  }
}

void AverageScalars::serialize_common(Archive& archive) {
  if (node_.method.rescales) scale_.serialize(archive);
}

void AverageScalars::serialize_round(Archive& archive, bool received) {
  Scalars scalars = received ? sums_ : sent_;
  // The vote that stopped this run must not stop the run that resumes from it.
  Votes votes = Votes::unpack(scalars[votes_a], scalars[votes_b]);
  votes.stop = 0;
  std::ranges::copy(votes.pack(), scalars.begin());
  archive.scalar("weight", weight_);
  for (std::size_t k = 0; k < node_.method.average_scalars(); ++k)
    archive.scalar(fmt::format("scalar.{}", k), scalars[k]);
  if (archive.loading()) sums_ = sent_ = scalars;
}

}  // namespace tacit
