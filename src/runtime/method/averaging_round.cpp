#include "method/averaging_round.h"

#include "method/extremes.h"

namespace tacit {

AveragingRound::AveragingRound(NodeContext& node)
    : node_(node),
      exact_(*node.method.exact, node.layout, outbox_, node.engine),
      scale_(node.method.inner->normalizes_updates()) {
  outbox_.is_delayed = node.method.recipe.delay > 0;
  outbox_.may_slice = node.method.schedule->adapts_to_link;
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
           stats.waited_s};
  if (node_.method.schedule->adapts_to_link) share_times(stats);
  const double begin_s = busy_s();
  factor_ = scale_.factor();
  if (node_.method.rescales && !is_exact_ && weight_ > 0) {
    UpdateScale::measure(node_.ops, {node_.buffers.anchor, model, stats.lr_sum},
                         node_.keys(Channel::average, node_.batch.step).shared,
                         std::span(sums_).subspan(first_of_scale));
  }
  sent_scalars_ = sums_;
  track_displacement(-1);
  all_reduce().open(prepare_input(model, node_.batch.step));
  cost_ = {.codec_s = busy_s() - begin_s};
  if (node_.rounds.message.bits > 0 && !is_exact_) {
    cost_.bytes = static_cast<double>(
        planned_bytes(*node_.method.global_codec, model.size, node_.engine.size(), node_.rounds));
  }
  if (node_.method.optimizer_state == OptimizerStatePolicy::average && !node_.buffers.inner.empty())
    send_inner_state();
}

void AveragingRound::share_times(const PeriodStats& stats) {
  shared_bytes_ = cost_.bytes;
  sums_[step_term] = maximum_term(stats.computed_s / std::max(1.0, stats.timed_steps));
  sums_[codec_term] = maximum_term(cost_.codec_s);
  sums_[shortest_term] = minimum_term(cost_.transfer_s);
  sums_[longest_term] = maximum_term(cost_.transfer_s);
}

RoundTimes AveragingRound::shared_times() const {
  const double nodes = node_.engine.size();
  std::array values = {shared_bytes_, minimum_of(sums_[shortest_term], nodes),
                       maximum_of(sums_[longest_term], nodes), maximum_of(sums_[step_term], nodes),
                       maximum_of(sums_[codec_term], nodes)};
  node_.average_over_shards(values);
  return {values[0], values[1], values[2], values[3], values[4], node_.engine.overlaps_rounds()};
}

bool AveragingRound::receive() {
  const double begin_s = busy_s();
  const bool is_complete = !all_reduce().next_pass();
  cost_.codec_s += busy_s() - begin_s;
  cost_.transfer_s = all_reduce().transfer_s();
  return is_complete;
}

// A node uses its own message as an estimate of each mean that has not arrived yet: one, or two if rounds are
// pipelined. The extra 1/steps compensates for the updates that are held back in the residuals.
void AveragingRound::look_ahead(long steps) {
  const double begin_s = busy_s();
  node_.ops.copy(node_.buffers.anchor, node_.buffers.x);
  const bool is_pipelined = node_.rounds.slicing() == Slicing::pipelined;
  all_reduce().add_own_message(is_pipelined ? 2 : 1 + 1 / static_cast<float>(steps), node_.buffers.x);
  cost_.codec_s += busy_s() - begin_s;
}

// Turns `model` into the scaled update in place if the codec sends differences.
AllReduceInput AveragingRound::prepare_input(Buffer model, long step) {
  const Buffer part = fragment().of(model);
  if (sends_difference())
    node_.ops.combine(part, std::array{Term{1, part}, Term{-1, fragment().of(node_.buffers.anchor)}});
  if (sends_difference() && factor_ != 1) node_.ops.combine(part, std::array{Term{factor_, part}});
  return {Channel::average,
          part,
          fragment().of(node_.buffers.model_residual),
          1,
          {sums_.data(), node_.method.average_scalars()},
          node_.all_nodes(),
          weight_,
          node_.keys(Channel::average, step),
          node_.rounds.message.bits,
          node_.rounds.slicing()};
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
  const bool is_idle = node_.storage != nullptr && totals.out_of_data == nodes && totals.abstained == nodes;
  // A pipelined round without new updates still delivers those of the previous round.
  const bool may_deliver = outbox_.may_slice && !node_.method.outer->needs_anchor;
  if (!is_idle || is_exact_ || may_deliver) apply_outer(part);
  node_.schedule.on_anchor_updated();
  if (node_.method.rescales) update_scale();
  // A training script that is out of data does not know the current learning rate, so the period is frozen.
  if (node_.storage == nullptr || totals.out_of_data == 0) node_.schedule.on_average(stats);
}

void AveragingRound::update_scale() {
  const int nodes = node_.engine.size();
  auto energies =
      UpdateScale::energies(std::span(sums_).subspan(first_of_scale), nodes - node_.vote_totals.abstained);
  node_.average_over_shards(energies);
  scale_.observe(energies, nodes);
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
  if (schedule.adapts_to_link) stats.times = shared_times();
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
  node_.ops.combine(residual, std::array{Term{1, residual}, Term{-factor_, fragment().of(model)},
                                         Term{factor_, fragment().of(node_.buffers.anchor)}});
}

void AveragingRound::abort_inner_state() {
  if (inner_state_.is_open()) node_.reset_inner_state();
}

void AveragingRound::serialize(Archive& archive) {
  PrefixedArchive prefixed(archive, "averaging.");
  prefixed.scalar("samples", node_.stats.samples);
  prefixed.scalar("loss_sum", node_.stats.loss_sum);
  prefixed.scalar("loss_count", node_.stats.loss_count);
  if (node_.method.rescales) prefixed.scalar("lr_sum", node_.stats.lr_sum);
  if (node_.method.schedule->adapts_to_link) {
    prefixed.scalar("bytes", cost_.bytes);
    prefixed.scalar("transfer_s", cost_.transfer_s);
    prefixed.scalar("codec_s", cost_.codec_s);
    prefixed.scalar("shared_bytes", shared_bytes_);
  }
  if (node_.method.schedule->wants_times || node_.method.schedule->adapts_to_link ||
      node_.method.looks_ahead) {
    prefixed.scalar("compute_s", node_.stats.computed_s);
    prefixed.scalar("timed_steps", node_.stats.timed_steps);
    prefixed.scalar("wait_s", node_.stats.waited_s);
  }
  for (std::size_t k = 0; k < compressed_.size(); ++k) {
    PrefixedArchive compressor(prefixed, fmt::format("{}.", k));
    compressed_[k].serialize(compressor);
  }
}

void AveragingRound::serialize_common(Archive& archive) {
  if (node_.method.rescales) scale_.serialize(archive);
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
