#include "method/node.h"

#include "method/extremes.h"

namespace tacit {

Node::Node(const NodeSettings& settings, Engine& engine)
    : context_(settings, engine),
      gossip_(context_, settings.graph),
      gradients_(context_),
      averaging_(context_),
      delayed_(context_, gossip_, averaging_),
      drift_(context_),
      probe_(context_) {}

Buffer Node::model() {
  const NodeBuffers& buffers = context_.buffers;
  if (!context_.config.push_sum) return buffers.x;
  context_.ops.combine(buffers.debiased,
                       std::array{Term{static_cast<float>(1.0 / context_.mass), buffers.x}});
  return buffers.debiased;
}

UpdateCheck Node::fetch_model(bool check) {
  ModelStorage* const storage = context_.storage;
  if (storage == nullptr) return UpdateCheck::not_checked;
  const NodeBuffers& buffers = context_.buffers;
  // The gradient buffer is free after the update.
  const Buffer fetched = context_.config.push_sum ? buffers.gradient : buffers.x;
  if (context_.config.external_x.size == 0) storage->fetch(Role::parameters, 0, fetched);
  const UpdateCheck result = check ? storage->check_update(fetched) : UpdateCheck::not_checked;
  if (!context_.config.push_sum) return result;
  // The training script updates the debiased model, so its update is added to the numerator.
  context_.ops.combine(buffers.x,
                       std::array{Term{1, buffers.x}, Term{1, fetched}, Term{-1, buffers.debiased}});
  context_.ops.copy(fetched, buffers.debiased);
  return result;
}

void Node::store_model() {
  if (context_.storage == nullptr) return;
  const Buffer current = model();
  if (context_.config.external_x.size == 0) context_.storage->put(Role::parameters, 0, current);
  context_.storage->synchronized(current);
}

void Node::begin(long step) {
  if (step > 0) context_.schedule.begin(step);
  context_.inner_start_step = step;
  if (context_.buffers.anchor.size > 0) context_.ops.copy(parameters(), context_.buffers.anchor);
  store_model();
}

void Node::rebase() {
  delayed_.discard();
  if (context_.config.external_x.size == 0) context_.storage->fetch(Role::parameters, 0, parameters());
  context_.mass = 1;
  context_.stats.samples = 0;
  if (context_.buffers.anchor.size > 0) context_.ops.copy(parameters(), context_.buffers.anchor);
  context_.reset_public_copies(parameters());
  context_.clear_residuals();
  averaging_.clear_residual();
  store_model();
}

void Node::open_gradients(const Batch& batch) {
  context_.batch = batch;
  if (!context_.schedule.state().wants_probe()) return begin_step();
  context_.rounds = {};
  in_step_ = context_.storage != nullptr;  // a training script cannot compute the batch again
  probe_.open(delayed_.spare());
}

bool Node::close_gradients() {
  if (probe_.is_open()) {
    if (!probe_.close()) return false;
    begin_step();
    if (gradients_.must_wait()) return false;
  }
  return gradients_.close();
}

void Node::begin_step() {
  const Batch& batch = context_.batch;
  context_.peak_lr = std::max(context_.peak_lr, context_.lr());
  context_.rounds = context_.schedule.at(batch.step);
  context_.vote_totals = {};
  in_step_ = true;
  waited_before_s_ = context_.engine.traffic().waited_s;
  PeriodStats& stats = context_.stats;
  stats.computed_s += batch.computed_s;
  ++stats.timed_steps;
  stats.lr_sum += context_.lr();
  gradients_.check();
  if (gradients_.usable()) {
    const bool last_only = context_.method.schedule->wants_last_loss;
    stats.loss_sum = last_only ? batch.loss : stats.loss_sum + batch.loss;
    stats.loss_count = last_only ? 1 : stats.loss_count + 1;
  }
  gradients_.open();
}

bool Node::begin_update() {
  const NodeBuffers& buffers = context_.buffers;
  const Correction correction = context_.method.correction;
  // The mean of the trackers over all nodes always equals the mean of the gradients.
  if (correction == Correction::tracking) {
    context_.ops.combine(buffers.tracker, std::array{Term{1, buffers.tracker}, Term{1, gradient()},
                                                     Term{-1, buffers.previous_gradient}});
    context_.ops.copy(gradient(), buffers.previous_gradient);
    context_.ops.copy(buffers.tracker, gradient());  // the optimizer may overwrite the gradient
  }
  // Bias corrections treat a missing gradient as zero; skipping the step would leave a permanent error.
  const bool steps = gradients_.usable() || correction != Correction::none;
  if (steps && !context_.batch.out_of_data) context_.stats.samples += std::llround(context_.batch_size);
  return steps;
}

void Node::step_optimizer() {
  const Ops& ops = context_.ops;
  const InnerOptimizer& inner = *context_.method.inner;
  if (const double max_norm = inner.max_grad_norm(); max_norm > 0) {
    const double norm = std::sqrt(ops.dot(gradient(), gradient()));
    if (!(norm <= max_norm))
      ops.combine(gradient(), std::array{Term{static_cast<float>(max_norm / norm), gradient()}});
  }
  const long step = context_.batch.step - context_.inner_start_step;
  inner.step(ops, context_.layout, {parameters(), gradient(), context_.buffers.inner, step, context_.lr()});
}

void Node::end_update() {
  ModelStorage* const storage = context_.storage;
  const Buffer x = parameters();
  const bool is_fetched = storage != nullptr && context_.method.correction != Correction::none;
  if (is_fetched) storage->fetch(Role::parameters, 0, x);
  // Exact diffusion, in its numerically stable form: add the total displacement that mixing has caused.
  if (context_.method.correction == Correction::d2)
    context_.ops.combine(x, std::array{Term{1, x}, Term{1, context_.buffers.diffusion_correction}});
  // A training script without data skips the update, so its model is stale and contributes nothing new.
  if (storage != nullptr && context_.batch.out_of_data && gradients_.is_global() && gradients_.usable())
    context_.stats.samples = 0;
  must_store_model_ = storage == nullptr || context_.config.push_sum || touches_model();
  if (!must_store_model_) return;
  const UpdateCheck check = is_fetched ? storage->check_update(x) : fetch_model(true);
  context_.update_rejected = check == UpdateCheck::rejected;
  if (context_.update_rejected) context_.stats.samples = 0;
  if (check != UpdateCheck::not_checked) return;
  // Checking parameters on a device synchronizes with the host, so gossip checks them only every 16 steps.
  const bool is_due = context_.config.external_x.size == 0 || context_.rounds.starts != RoundType::gossip ||
                      context_.batch.step % 16 == 0;
  if (is_due && !context_.ops.all_finite(x)) context_.fail_not_finite("the parameters are");
}

bool Node::touches_model() const {
  const StepRounds& rounds = context_.rounds;
  return rounds.applies_delayed || rounds.starts != RoundType::none || context_.method.schedule->wants_drift;
}

void Node::open_round() {
  const Method& method = context_.method;
  const StepRounds& rounds = context_.rounds;
  const bool averages_now = rounds.starts == RoundType::average;  // which makes drift estimates obsolete
  if (const auto drift = drift_.close(); drift && !averages_now) context_.schedule.state().on_drift(*drift);
  if (rounds.applies_delayed) delayed_.apply();
  if (rounds.is_delayed) {
    delayed_.send();
  } else {
    // An outer optimizer that follows gossip rounds steps first, so that the anchors are averaged.
    if (averages_now && method.outer_on == OuterOn::gossip)
      context_.step_outer(context_.fragments[0], parameters(), parameters());
    open_blocking_round();
  }
  if (method.schedule->wants_drift && !averages_now) drift_.open();
  if (!method.has_global_rounds() && (context_.batch.step + 1) % method.recipe.stop_check_every == 0)
    voting_.open(context_.engine, context_.batch.step, context_.phase, context_.votes.pack());
}

void Node::open_blocking_round() {
  if (context_.rounds.starts == RoundType::none) return;
  context_.rounds.starts == RoundType::average ? averaging_.open() : gossip_.open();
  blocking_.mark_sent(context_.phase);
}

bool Node::close_round() {
  if (blocking_.open && context_.rounds.starts == RoundType::gossip) {
    gossip_.close();
  } else if (blocking_.open && !averaging_.close()) {
    blocking_.mark_sent(context_.phase);
    return false;
  }
  blocking_.open = false;
  if (voting_.close()) context_.vote_totals = Votes::unpack(voting_.scalars[0], voting_.scalars[1]);
  const double waited_s = context_.engine.traffic().waited_s - waited_before_s_;
  context_.stats.waited_s += waited_s;
  if (context_.rounds.due == SyncAction::gradients && context_.batch.computed_s > 0)
    context_.wait_term = minimum_term(waited_s / (waited_s + context_.batch.computed_s));
  in_step_ = false;
  context_.schedule.close(context_.batch.step);
  if (std::exchange(must_store_model_, false)) store_model();
  return true;
}

void Node::finish() {
  drift_.close();
  if (context_.storage != nullptr) context_.storage->finish(averaging_.weight());
  // The run ends with the shared model, so the steps since the last round must reach it.
  if (shared_model().size > 0 && context_.stats.timed_steps > 0)
    context_.schedule.delay_timing().average_pending = true;
  context_.rounds = context_.schedule.end();
  must_store_model_ = touches_model();
  if (must_store_model_) fetch_model();
  if (context_.rounds.applies_delayed) delayed_.apply();
  if (shared_model().size > 0 && context_.rounds.starts == RoundType::none)
    context_.ops.copy(shared_model(), parameters());
  open_blocking_round();
}

}  // namespace tacit
