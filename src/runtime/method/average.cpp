#include "method/average.h"

#include "method/extremes.h"

namespace tacit {

AverageScalars::AverageScalars(NodeContext& node)
    : node_(node), scale_(node.method.inner->normalizes_updates()) {}

// The weight is the number of samples since the last round. Weights are uniform if models already mix through
// gossip or groups, or if the schedule measures consensus distance. A node without new samples has weight
// zero, except under push-sum, where no mass may be left out.
//
// An update that spans more steps is longer already. With time-based steps and lookahead, the weight is
// therefore the batch size, so that every sample counts equally; see mean_factor().
double AverageScalars::next_weight() const {
  const Method& method = node_.method;
  const PeriodStats& stats = node_.stats;
  if (method.is_time_based() && method.looks_ahead)
    return static_cast<double>(stats.samples) / static_cast<double>(std::max(1L, stats.optimizer_steps));
  const bool may_abstain =
      (node_.batch.out_of_data || node_.update_rejected || method.is_time_based()) && !node_.config.push_sum;
  const long long count = std::max(stats.samples, may_abstain ? 0LL : 1LL);
  const bool uniform =
      method.gossips() || method.recipe.group_size > 1 || method.schedule->wants_consensus_distance;
  return static_cast<double>(uniform ? std::min(count, 1LL) : count);
}

void AverageScalars::open(const UpdateScale::Update& update) {
  weight_ = next_weight();
  Votes votes = node_.votes;
  votes.abstained = weight_ > 0 ? 0 : 1;
  const auto [first, second] = votes.pack();
  const bool measures = node_.method.schedule->wants_consensus_distance && weight_ > 0;
  const PeriodStats stats = std::exchange(node_.stats, {});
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
  if (node_.method.is_time_based() && weight_ > 0) {
    // The energy falls with 1 / steps if gradients are noisy, and not at all if they agree. With this
    // compromise, a round that is much longer or shorter than usual does not look like an instability.
    scale_scalars()[0] *= std::sqrt(static_cast<double>(stats.optimizer_steps));
    sums_[samples] = static_cast<double>(stats.samples);
    sums_[batch_sizes] = weight_;
    sums_[steps_term] = maximum_term(static_cast<double>(stats.optimizer_steps));
    sums_[batch_size_term] = maximum_term(weight_);
    if (stats.overhead_s > 0) sums_[overhead_term] = maximum_term(stats.overhead_s);
    unapplied_ = stats;
  }
  if (weight_ > 0) {
    sums_[lrs] = node_.clamped_lr(node_.batch.step);
    sums_[previous_lrs] = node_.clamped_lr(node_.batch.step - 1);
  }
  sent_ = sums_;
  cost = {};
}

std::optional<double> AverageScalars::shared_lr() const {
  if (node_.method.average_scalars() <= lrs) return std::nullopt;
  return sums_[lrs] / std::max(1.0, node_.engine.size() - vote_totals().abstained);
}

double AverageScalars::mean_factor() const {
  if (sums_[samples] == 0) return 1;
  const int contributors = node_.engine.size() - vote_totals().abstained;
  const double max_steps = maximum_of(sums_[steps_term], contributors);
  const double max_batch_size = maximum_of(sums_[batch_size_term], contributors);
  return std::max(1.0, sums_[batch_sizes] * std::min(max_steps / sums_[samples], 1 / max_batch_size));
}

// `lr_sum` is not restored, because the aborted update has become part of the residual.
void AverageScalars::roll_back() {
  const PeriodStats aborted = std::exchange(unapplied_, {});
  node_.stats.samples += aborted.samples;
  node_.stats.optimizer_steps += aborted.optimizer_steps;
}

void AverageScalars::share_times(const PeriodStats& stats) {
  shared_bytes_ = cost.bytes;
  sums_[background_nodes] =
      node_.storage != nullptr && node_.parameters.is_in_place() && !node_.method.is_time_based() ? 1 : 0;
  sums_[step_term] = maximum_term(stats.computed_s / std::max(1.0, stats.timed_steps));
  sums_[codec_term] = maximum_term(cost.codec_s);
  sums_[received_term] = minimum_term(cost.received_s);
  sums_[confirmed_term] = minimum_term(cost.confirmed_s);
}

RoundTimes AverageScalars::shared_times() const {
  const double nodes = node_.engine.size();
  std::array values = {shared_bytes_,
                       minimum_of(sums_[received_term], nodes),
                       minimum_of(sums_[confirmed_term], nodes),
                       maximum_of(sums_[step_term], nodes),
                       maximum_of(sums_[codec_term], nodes),
                       nodes - sums_[background_nodes]};
  node_.average_over_shards(values);
  return {values[0],      values[1],
          values[2],      values[3],
          values[4],      node_.engine.overlaps_rounds(),
          values[5] == 0, maximum_of(sums_[overhead_term], nodes)};
}

bool AverageScalars::is_idle() const {
  const Votes totals = vote_totals();
  const int nodes = node_.engine.size();
  return totals.abstained == nodes &&
         (node_.method.is_time_based() || (node_.storage != nullptr && totals.out_of_data == nodes));
}

void AverageScalars::close(double squared_norm) {
  ++node_.global_rounds;
  unapplied_ = {};
  node_.total_samples += sample_count();
  node_.vote_totals = vote_totals();
  const AverageStats stats = statistics(squared_norm);
  node_.schedule.on_anchor_updated();
  if (node_.method.rescales) update_scale();
  // A training script that is out of data does not know the current learning rate, so the period is frozen.
  if (node_.storage == nullptr || node_.vote_totals.out_of_data == 0) node_.schedule.on_average(stats);
}

void AverageScalars::update_scale() {
  const int nodes = node_.engine.size();
  auto energies = UpdateScale::energies(scale_scalars(), nodes - node_.vote_totals.abstained);
  node_.average_over_shards(energies);
  if (scale_.observe(energies, nodes)) ++node_.back_offs;
}

AverageStats AverageScalars::statistics(double squared_norm) const {
  const Schedule& schedule = *node_.method.schedule;
  const long step = node_.batch.step;
  const int nodes = node_.engine.size();
  const double contributors = nodes - node_.vote_totals.abstained;
  const double drift =
      schedule.wants_consensus_distance ? sums_[distance] / contributors - squared_norm : std::nan("");
  std::array values = {sums_[losses], sums_[batches], drift, sums_[compute_s] / nodes, sums_[wait_s] / nodes};
  if (node_.storage != nullptr && schedule.is_adaptive) node_.storage->sum_over_shards(values);
  const auto [loss_sum, loss_count, consensus_distance, computed_s, waited_s] = values;
  const double previous_lr = step > 0 ? node_.method.lr(step - 1, node_.horizon) : 0;
  AverageStats stats{step, loss_sum / loss_count, consensus_distance, node_.lr(), previous_lr};
  if (const std::optional<double> lr = shared_lr()) {
    stats.lr = *lr;
    stats.previous_lr = sums_[previous_lrs] / std::max(1.0, contributors);
  }
  if (schedule.wants_times) {
    stats.compute_s = computed_s;
    stats.wait_s = waited_s;
  }
  if (schedule.adapts_to_link) stats.times = shared_times();
  return stats;
}

void AverageScalars::serialize(Archive& archive) {
  archive.scalar("samples", node_.stats.samples);
  archive.scalar("loss_sum", node_.stats.loss_sum);
  archive.scalar("loss_count", node_.stats.loss_count);
  if (node_.method.rescales) archive.scalar("lr_sum", node_.stats.lr_sum);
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
  if (node_.method.connects_sites()) archive.scalar("total_samples", node_.total_samples);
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
