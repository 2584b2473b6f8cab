#include "method/gradient_round.h"

namespace tacit {

GradientRound::GradientRound(NodeContext& node)
    : node_(node),
      compressed_(*node.method.gradients, node.layout, outbox_, node.engine),
      exact_(*node.method.exact, node.layout, outbox_, node.engine),
      stored_(node) {}

// A training script validates its own gradient, unless that gradient is sent.
bool GradientRound::reads_gradient() const {
  return node_.storage == nullptr || is_global_ || node_.method.recipe.group_size > 1 ||
         node_.method.correction == Correction::tracking;
}

CompressedAllReduce& GradientRound::all_reduce() {
  const bool compresses = &global_codec() == node_.method.gradients.get();
  return is_global_ && compresses ? compressed_ : exact_;
}

AllReduceInput GradientRound::input(double weight) {
  const int size = static_cast<int>(node_.method.recipe.group_size);
  const Group group{node_.engine.rank() / size * size, 1, size};
  // The residual is in gradient units. Rescaling it when the learning rate changes lets old gradients move
  // the model as far as they originally would have.
  const double residual_scale = residual_lr_ > 0 ? residual_lr_ / lr_ : 1;
  return {is_global_ ? Channel::gradients : Channel::group,
          node_.buffers.gradient,
          is_global_ ? node_.buffers.gradient_residual : Buffer{},
          static_cast<float>(residual_scale),
          {scalars_.data(), node_.method.gradient_scalars()},
          is_global_ ? node_.all_nodes() : group,
          weight,
          node_.keys(Channel::gradients, node_.batch.step)};
}

bool GradientRound::overlaps() const {
  return node_.engine.has_async_progress() && !node_.config.storage_transfers &&
         (node_.method.all_reduces_gradients() || node_.schedule.state().averages_next_gradient()) &&
         node_.method.gradients->bucket_elements > 0;
}

void GradientRound::send_ready(long step, std::size_t first) {
  node_.batch.step = step;
  is_global_ = true;
  const AllReduceOp whole = compressed_.dense_op(input(node_.batch_size));
  DenseAllReduce& dense = compressed_.dense();
  while (const std::optional<Buffer> bucket = dense.ready_bucket(whole, first)) {
    if (node_.storage != nullptr) node_.storage->fetch(Role::gradient, unsent().size - bucket->size, *bucket);
    dense.send_bucket(whole, *bucket);
  }
}

// Fetches the gradient if the step needs it.
bool GradientRound::is_finite() {
  if (is_in_storage()) return stored_.measure();
  if (!reads_gradient()) return true;
  if (node_.storage != nullptr) node_.storage->fetch(Role::gradient, 0, unsent());
  return ops::all_finite(unsent());
}

void GradientRound::check() {
  const Batch& batch = node_.batch;
  // Dividing by a vanishing learning rate would blow up the residual, and momentum would preserve the damage
  // until the learning rate rises again.
  lr_ = std::max(node_.lr(), node_.peak_lr / 10);
  is_global_ = node_.method.all_reduces_gradients() || node_.rounds.due == SyncAction::gradients;
  usable_ = !batch.out_of_data && is_finite() && std::isfinite(batch.loss) && compressed_.dense().finite();
  node_.votes.out_of_data = batch.out_of_data ? 1 : 0;
  // Running out of data after some buckets were sent also invalidates the gradient.
  const bool sends_nothing = batch.out_of_data && unsent().size == node_.buffers.gradient.size;
  node_.votes.not_finite = usable_ || sends_nothing ? 0 : 1;
  if (node_.votes.not_finite > 0) ++node_.dropped_steps;
  if (!usable_ && !is_in_storage() && (reads_gradient() || node_.method.correction != Correction::none))
    ops::fill(unsent(), -0.0F);  // unlike +0, it changes no sum
}

void GradientRound::open() {
  if (!is_global_ && node_.method.recipe.group_size == 1) return;
  const auto [first, second] = node_.votes.pack();
  scalars_ = {usable_ ? 1.0 : 0.0, first, second, is_global_ ? std::exchange(node_.wait_term, 0) : 0};
  awaits_result_ = true;
  const AllReduceInput own = input(usable_ ? node_.batch_size : 0);
  is_in_storage() ? stored_.open(global_codec(), own.scalars, own.weight) : all_reduce().open(own);
  if (is_global_ && usable_) residual_lr_ = lr_;
  status_.mark_sent(node_.phase);
}

bool GradientRound::close() {
  if (!status_.open) return true;
  if (is_in_storage()) {
    stored_.close();
  } else if (all_reduce().next_pass()) {
    status_.mark_sent(node_.phase);
    return false;
  }
  status_.open = awaits_result_ = false;
  usable_ = scalars_[0] > 0;
  if (!is_global_) return true;
  if (!node_.batch.out_of_data) ++node_.global_rounds;  // a node without data falls behind
  node_.vote_totals = Votes::unpack(scalars_[1], scalars_[2]);
  node_.observe_wait_fraction(scalars_[3]);
  const bool all_finite = node_.vote_totals.not_finite == 0;
  if (node_.storage != nullptr) node_.storage->report_gradients_finite(all_finite);
  // If the invalid gradient cannot be excluded, all nodes skip the step and keep theirs in the residual.
  if (!all_finite && !compressed_.can_exclude_nodes()) {
    if (node_.votes.not_finite == 0) ++node_.dropped_steps;
    usable_ = false;
    compressed_.roll_back();
  }
  if (usable_ && is_in_storage()) stored_.apply();
  return true;
}

// A gradient that is not repeated survives only in the residual, if there is one.
bool GradientRound::abort() {
  const bool recompute = awaits_result_ && node_.repeats_batches();
  if (!status_.open) return recompute;
  all_reduce().roll_back();
  const Buffer residual = node_.buffers.gradient_residual;
  if (recompute && residual.size > 0)
    ops::combine(residual, std::array{Term{1, residual}, Term{-1, node_.buffers.gradient}});
  return recompute;
}

void GradientRound::serialize_lr(Archive& archive) {
  archive.scalar("residual_lr", residual_lr_);
  archive.scalar("peak_lr", node_.peak_lr);
}

void GradientRound::serialize_compressor(Archive& archive) {
  PrefixedArchive prefixed(archive, "gradients.");
  compressed_.serialize(prefixed);
}

}  // namespace tacit
