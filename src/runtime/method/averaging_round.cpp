#include "method/averaging_round.h"

namespace tacit {

AveragingRound::AveragingRound(NodeContext& node)
    : node_(node), exact_(*node.method.exact, node.layout, outbox_, node.engine) {
  outbox_.is_delayed = node.method.recipe.delay > 0;
  for (const Fragment& fragment : node.fragments)
    compressed_.emplace_back(*node.method.global_codec, fragment.layout, outbox_, node.engine);
}

// The weight is the number of samples since the last round. Weights are uniform if models already mix through
// gossip or groups, or if the schedule measures consensus distance. A node without new samples has weight
// zero, except under push-sum, where no mass may be left out.
double AveragingRound::weight() const {
  const Method& method = node_.method;
  const bool may_abstain = (node_.batch.out_of_data || node_.update_rejected) && !node_.config.push_sum;
  const long long samples = std::max(node_.stats.samples, may_abstain ? 0LL : 1LL);
  const bool uniform =
      method.gossips() || method.recipe.group_size > 1 || method.schedule->wants_consensus_distance;
  return static_cast<double>(uniform ? std::min(samples, 1LL) : samples);
}

// The local model must survive if it is merged with the average, or if the round can be aborted.
void AveragingRound::open() {
  NodeBuffers& buffers = node_.buffers;
  if (works_on_copy()) node_.ops.copy(buffers.x, buffers.received);
  send(works_on_copy() ? buffers.received : buffers.x);
}

bool AveragingRound::close() {
  if (!receive()) return false;
  NodeBuffers& buffers = node_.buffers;
  const Buffer average = works_on_copy() ? buffers.received : buffers.x;
  apply(average);
  node_.reset_public_copies(average);
  node_.mass = merged(node_.method.recipe, 1, node_.mass);
  if (node_.method.recipe.merge > 0) {
    merge();
  } else if (works_on_copy()) {
    node_.config.external_x.size > 0 ? node_.ops.copy(average, buffers.x)
                                     : std::swap(buffers.x, buffers.received);
  }
  track_displacement(1);
  return true;
}

void AveragingRound::send(Buffer model) {
  fragment_ = node_.rounds.fragment;
  is_exact_ = node_.rounds.due == SyncAction::exact;
  weight_ = weight();
  Votes votes = node_.votes;
  votes.abstained = weight_ > 0 ? 0 : 1;
  const auto [first, second] = votes.pack();
  const bool measures = node_.method.schedule->wants_consensus_distance && weight_ > 0;
  const PeriodStats stats = std::exchange(node_.stats, {});
  sums_ = {first,
           second,
           stats.loss_sum,
           stats.loss_count,
           measures ? node_.ops.squared_distance(model, node_.buffers.anchor) : 0.0,
           stats.timed_steps > 0 ? stats.computed_s / stats.timed_steps : 0.0,
           stats.waited_s,
           std::exchange(node_.wait_term, 0)};
  sent_scalars_ = sums_;
  track_displacement(-1);
  all_reduce().open(prepare_input(model, node_.batch.step));
  if (node_.method.optimizer_state == OptimizerStatePolicy::average && !node_.buffers.inner.empty())
    send_inner_state();
}

// Subtracts the anchor from `model` in place if the codec sends differences.
AllReduceInput AveragingRound::prepare_input(Buffer model, long step) {
  const Buffer part = fragment().of(model);
  if (sends_difference())
    node_.ops.combine(part, std::array{Term{1, part}, Term{-1, fragment().of(node_.buffers.anchor)}});
  return {Channel::average,
          part,
          fragment().of(node_.buffers.model_residual),
          1,
          {sums_.data(), node_.method.average_scalars()},
          node_.all_nodes(),
          weight_,
          node_.keys(Channel::average, step)};
}

// D2 treats an average like a mixing step: the correction gains the model after it minus the model before it.
void AveragingRound::track_displacement(float sign) {
  if (node_.method.correction != Correction::d2) return;
  const Buffer correction = node_.buffers.diffusion_correction;
  node_.ops.combine(correction, std::array{Term{1, correction}, Term{sign, node_.buffers.x}});
}

void AveragingRound::send_inner_state() {
  for (std::size_t k = 0; k < node_.buffers.inner.size() && node_.storage != nullptr; ++k)
    node_.storage->fetch(Role::state, k, node_.buffers.inner[k]);
  const Buffer state = node_.buffers.all_inner();
  if (node_.update_rejected) node_.ops.fill(state, 0);
  if (!node_.ops.all_finite(state)) node_.fail_not_finite("the optimizer's state is");
  inner_state_ =
      node_.engine.all_reduce({Channel::momentum, node_.batch.step, state, {}, node_.all_nodes(), weight_});
}

void AveragingRound::apply_inner_state() {
  if (inner_state_.is_open()) inner_state_.finish();
  if (node_.method.optimizer_state == OptimizerStatePolicy::reset) node_.reset_inner_state();
  if (node_.storage == nullptr || node_.method.optimizer_state == OptimizerStatePolicy::keep) return;
  for (std::size_t k = 0; k < node_.buffers.inner.size(); ++k)
    node_.storage->put(Role::state, k, node_.buffers.inner[k]);
}

void AveragingRound::apply(Buffer average) {
  apply_inner_state();
  const Buffer part = fragment().of(average);
  if (sends_difference())
    node_.ops.combine(part, std::array{Term{1, fragment().of(node_.buffers.anchor)}, Term{1, part}});
  if (fragment_ + 1 == node_.fragments.size()) ++node_.average_count;
  ++node_.global_rounds;
  const Votes totals = node_.vote_totals = Votes::unpack(sums_[votes_a], sums_[votes_b]);
  const AverageStats stats = statistics(average);
  // After a training script's last update, outer momentum alone must not move its model.
  const int nodes = node_.engine.size();
  if (node_.storage == nullptr || totals.out_of_data < nodes || totals.abstained < nodes) apply_outer(part);
  node_.observe_wait_fraction(sums_[wait_term]);
  // A training script that is out of data does not know the current learning rate, so the period is frozen.
  if (node_.storage == nullptr || totals.out_of_data == 0) node_.schedule.on_average(stats);
}

AverageStats AveragingRound::statistics(Buffer average) const {
  const Schedule& schedule = *node_.method.schedule;
  const long step = node_.batch.step;
  const int nodes = node_.engine.size();
  double drift = std::nan("");
  if (schedule.wants_consensus_distance) {
    const double contributors = nodes - node_.vote_totals.abstained;
    drift = sums_[distance] / contributors - node_.ops.squared_distance(average, node_.buffers.anchor);
  }
  std::array values = {sums_[losses], sums_[batches], drift, sums_[compute_s] / nodes, sums_[wait_s] / nodes};
  if (node_.storage != nullptr && schedule.is_adaptive) node_.storage->sum_over_shards(values);
  const auto [loss_sum, loss_count, consensus_distance, computed_s, waited_s] = values;
  const double previous_lr = step > 0 ? node_.method.lr(step - 1, node_.horizon) : 0;
  AverageStats stats{step, loss_sum / loss_count, consensus_distance, node_.lr(), previous_lr};
  if (schedule.wants_times) {
    stats.compute_s = computed_s;
    stats.wait_s = waited_s;
  }
  return stats;
}

void AveragingRound::apply_outer(Buffer average) {
  const NodeBuffers& buffers = node_.buffers;
  const Ops& ops = node_.ops;
  if (buffers.anchor.size == 0) return;
  const Buffer anchor = fragment().of(buffers.anchor);
  if (buffers.anchor_delta.size > 0) ops.copy(anchor, buffers.anchor_delta);
  // An outer optimizer that follows gossip rounds restarts from every global average.
  const bool restarts = node_.method.outer_on == OuterOn::gossip;
  for (const Buffer& buffer : buffers.outer) {
    if (restarts) ops.fill(buffer, 0);
  }
  if (restarts || !node_.method.outer->needs_anchor) {
    ops.copy(average, anchor);
  } else if (node_.average_count % node_.method.recipe.outer_every == 0) {
    node_.step_outer(fragment(), average);
  }
  if (buffers.anchor_delta.size > 0)
    ops.combine(buffers.anchor_delta, std::array{Term{1, anchor}, Term{-1, buffers.anchor_delta}});
}

void AveragingRound::merge() {
  const Buffer local = fragment().of(node_.buffers.x), global = fragment().of(node_.buffers.received);
  const auto kept = static_cast<float>(node_.method.recipe.merge);
  node_.ops.combine(local, std::array{Term{1 - kept, global}, Term{kept, local}});
}

// The next round sends the same difference again, so it must not stay in the residual as well.
void AveragingRound::roll_back(Buffer model) {
  const Buffer residual = fragment().of(node_.buffers.model_residual);
  if (residual.size == 0 || is_exact_) return;
  all_reduce().roll_back();
  node_.ops.combine(residual, std::array{Term{1, residual}, Term{-1, fragment().of(model)},
                                         Term{1, fragment().of(node_.buffers.anchor)}});
}

void AveragingRound::abort_inner_state() {
  if (inner_state_.is_open()) node_.reset_inner_state();
}

void AveragingRound::serialize(Archive& archive) {
  PrefixedArchive prefixed(archive, "averaging.");
  prefixed.scalar("samples", node_.stats.samples);
  prefixed.scalar("loss_sum", node_.stats.loss_sum);
  prefixed.scalar("loss_count", node_.stats.loss_count);
  if (node_.method.schedule->wants_times) {
    prefixed.scalar("compute_s", node_.stats.computed_s);
    prefixed.scalar("timed_steps", node_.stats.timed_steps);
    prefixed.scalar("wait_s", node_.stats.waited_s);
  }
  for (std::size_t k = 0; k < compressed_.size(); ++k) {
    PrefixedArchive compressor(prefixed, fmt::format("{}.", k));
    compressed_[k].serialize(compressor);
  }
}

void AveragingRound::serialize_round(Archive& archive, bool in_flight, bool received) {
  Scalars scalars = !in_flight ? Scalars{} : received ? sums_ : sent_scalars_;
  // The vote that stopped this run must not stop the run that resumes from it.
  Votes votes = Votes::unpack(scalars[votes_a], scalars[votes_b]);
  votes.stop = 0;
  std::ranges::copy(votes.pack(), scalars.begin());
  auto fragment = static_cast<std::int64_t>(fragment_);
  archive.scalar("fragment", fragment);
  archive.scalar("weight", weight_);
  for (std::size_t k = 0; k < node_.method.average_scalars(); ++k)
    archive.scalar(fmt::format("scalar.{}", k), scalars[k]);
  if (!archive.loading()) return;
  fragment_ = static_cast<std::size_t>(fragment);
  is_exact_ = false;
  sums_ = sent_scalars_ = scalars;
}

void AveragingRound::serialize_message(Archive& archive, long step) {
  if (!archive.loading()) return all_reduce().serialize_message(archive);
  all_reduce().resend_message(archive, prepare_input(node_.buffers.received, step));
}

}  // namespace tacit
