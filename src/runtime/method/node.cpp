#include "method/node.h"

#include "method/extremes.h"

namespace tacit {

Node::Node(const NodeSettings& settings, Engine& engine)
    : context_(settings, engine),
      gossip_(context_, settings.graph),
      gradients_(context_),
      scalars_(context_),
      averaging_(context_, scalars_),
      storage_average_(context_, scalars_),
      lookahead_(settings.method.looks_ahead ? std::make_optional<LookaheadRound>(context_, scalars_)
                                             : std::nullopt),
      delayed_(context_, gossip_, delayed_average(), scalars_),
      drift_round_(context_),
      probe_(context_),
      agreement_(context_, settings.graph),
      step_decays_(settings.layout.tensors.size()) {}

Buffer Node::model() {  // NOLINT(readability-make-member-function-const): writes to a buffer
  const NodeBuffers& buffers = context_.buffers;
  if (!context_.config.push_sum) return buffers.x;
  ops::combine(buffers.debiased, std::array{Term{static_cast<float>(1.0 / context_.mass), buffers.x}});
  return buffers.debiased;
}

Buffer Node::identical_shared_model() const {
  if (lookahead_) return shared_model();
  if (method().outer_on == OuterOn::gossip) return {};
  if (method().outer->uses_inner_lr) return {};  // a rank that is out of data keeps its last learning rate
  return context_.buffers.shared_model;
}

// With a storage that holds the state, the exact round is a LookaheadRound that sends nothing. The storage
// then averages the shared models itself.
bool Node::averages_exactly() const {
  return context_.rounds.due == SyncAction::exact && !has_external_state();
}

GlobalAverage& Node::blocking_average() {
  if (context_.config.storage_transfers) return storage_average_;
  return averages_exactly() ? averaging_ : delayed_average();
}

GlobalAverage& Node::delayed_average() {
  return lookahead_ ? static_cast<GlobalAverage&>(*lookahead_) : averaging_;
}

// Returns the buffer that receives the script's model. The gradient buffer is free after the update.
Buffer Node::fetch_buffer() const {
  return context_.config.push_sum ? context_.buffers.gradient : context_.buffers.x;
}

// Under push-sum, the training script updates the debiased model, so its update is added to the numerator.
void Node::adopt_fetched() {
  if (!context_.config.push_sum) return;
  const NodeBuffers& buffers = context_.buffers;
  ops::combine(buffers.x,
               std::array{Term{1, buffers.x}, Term{1, fetch_buffer()}, Term{-1, buffers.debiased}});
  ops::copy(fetch_buffer(), buffers.debiased);
}

// Takes the place of adopt_fetched() if the storage transfers the model. A factor of 1 marks an update's
// start.
void Node::scale_stored_update(double factor) {
  if (context_.config.push_sum && context_.config.storage_transfers)
    context_.run_in_storage(make_operation(TACIT_OPERATION_SCALE_UPDATE, TACIT_PARAMETERS, factor));
}

void Node::fetch_model() {
  if (context_.storage == nullptr || is_in_storage()) return;
  context_.parameters.fetch(0, fetch_buffer());
  adopt_fetched();
}

void Node::store_model() {
  if (context_.storage != nullptr && !is_in_storage()) context_.parameters.store(0, model());
  scale_stored_update(1);
}

void Node::read_stored_model(Buffer to) const {
  if (to.size > 0) context_.storage->fetch(Role::parameters, 0, to);
}

double Node::squared_distance(Chunk range, Buffer from) {
  return context_.parameters.pass(range, Parameters::Access::read, [&](const Parameters::Visit& visit) {
    return ops::squared_distance(visit.x, visit.chunk.of(from));
  });
}

// The next update is then measured from the current model, so the reference is given up only if that is
// sound.
Buffer Node::spare_buffer() {
  const NodeBuffers& buffers = context_.buffers;
  if (!is_in_storage() || context_.method.recipe.delay > 0 || buffers.received.size < context_.layout.size())
    return {};
  if (buffers.received.data != buffers.reference.data) return buffers.received;
  if (context_.parameters.has_16_bit_tensors()) return {};
  const UpdateNorm norm{squared_distance(context_.parameters.all(), buffers.reference),
                        [&] { return ops::dot(buffers.reference, buffers.reference); }};
  return context_.storage->is_ordinary_update(norm) ? buffers.reference : Buffer{};
}

void Node::begin(long step) {
  if (step > 0) context_.schedule.begin(step);
  context_.inner_start_step = step;
  // The current parameters become the shared model and the reference.
  const NodeBuffers& buffers = context_.buffers;
  if (is_in_storage()) {
    read_stored_model(buffers.shared_model);
    read_stored_model(buffers.reference);
    scale_stored_update(1);
    return;
  }
  if (buffers.shared_model.size > 0) ops::copy(parameters(), buffers.shared_model);
  store_model();
}

void Node::clear_drift() {
  if (lookahead_) lookahead_->clear_drift();
}

void Node::open_gradients(const Batch& batch) {
  context_.batch = batch;
  agreement_.open();
  if (!context_.schedule.state().wants_probe()) return begin_step();
  context_.rounds = {};
  in_step_ = !context_.repeats_batches();
  probe_.open();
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
    ops::combine(buffers.tracker, std::array{Term{1, buffers.tracker}, Term{1, gradient()},
                                             Term{-1, buffers.previous_gradient}});
    ops::copy(gradient(), buffers.previous_gradient);
    ops::copy(buffers.tracker, gradient());  // the optimizer may overwrite the gradient
  }
  // Bias corrections treat a missing gradient as zero; skipping the step would leave a permanent error.
  const bool steps = gradients_.usable() || correction != Correction::none;
  if (steps && !context_.batch.out_of_data) context_.stats.samples += std::llround(context_.batch_size);
  return steps;
}

void Node::step_optimizer() {
  const long step = context_.batch.step - context_.inner_start_step;
  method().inner->step(context_.layout,
                       {parameters(), gradient(), context_.buffers.inner, step, lr(), step_decays_});
  count_weight_decay(step_decays_);
}

void Node::end_update() {
  context_.stats.lr_sum += context_.lr();
  ModelStorage* const storage = context_.storage;
  const Buffer x = parameters();
  const bool is_fetched = storage != nullptr && context_.method.correction != Correction::none;
  if (is_fetched) context_.parameters.fetch(0, x);
  // Exact diffusion, in its numerically stable form: add the total displacement that mixing has caused.
  if (context_.method.correction == Correction::d2)
    ops::combine(x, std::array{Term{1, x}, Term{1, context_.buffers.diffusion_correction}});
  // A training script without data skips the update, so its model is stale and contributes nothing new.
  if (storage != nullptr && context_.batch.out_of_data && gradients_.is_global() && gradients_.usable())
    context_.stats.samples = 0;
  must_store_model_ = storage == nullptr || context_.config.push_sum || touches_model();
  if (!must_store_model_) return;
  context_.update_rejected = false;
  // Otherwise the time of the script's update would count as compression time. A pass reports that itself.
  if (storage != nullptr && context_.method.schedule->adapts_to_link && !context_.config.state_in_storage)
    storage->synchronize();
  if (storage == nullptr) {
    require_finite(context_.parameters.all());
  } else if (context_.config.storage_transfers) {
    scale_stored_update(1 / context_.mass);
  } else if (!is_in_storage()) {
    if (!is_fetched) context_.parameters.fetch(0, fetch_buffer());
    check_fetched_update();
    if (!is_fetched) adopt_fetched();
  } else if (!lookahead_ || averages_exactly()) {  // LookaheadRound checks its update
    check_stored_update();
  }
}

// From a shared model, only the fragment to send is measured.
void Node::check_stored_update() {
  const NodeBuffers& buffers = context_.buffers;
  const StepRounds& rounds = context_.rounds;
  const Chunk fragment = context_.fragments[rounds.fragment].range();
  if (!context_.storage->checks_updates()) return require_finite(fragment);
  const bool from_shared_model = buffers.shared_model.size > 0;
  if (from_shared_model && rounds.starts == RoundType::none) return;
  const Buffer before = from_shared_model ? buffers.shared_model : buffers.reference;
  if (!context_.accepts_update(
          squared_distance(from_shared_model ? fragment : context_.parameters.all(), before), before))
    context_.parameters.assign(before);
}

void Node::check_fetched_update() {
  const Buffer model = context_.method.correction != Correction::none ? parameters() : fetch_buffer();
  const Buffer before = context_.buffers.reference;
  if (context_.storage->checks_updates()) {
    if (!context_.accepts_update(ops::squared_distance(model, before), before)) ops::copy(before, model);
    return;
  }
  if (!ops::all_finite(model)) context_.fail_not_finite("the parameters are");
}

void Node::require_finite(Chunk range) {
  const double bad_chunks = context_.parameters.pass(
      range, Parameters::Access::read,
      [&](const Parameters::Visit& visit) { return ops::all_finite(visit.x) ? 0.0 : 1.0; });
  if (bad_chunks > 0) context_.fail_not_finite("the parameters are");
}

bool Node::touches_model() const {
  const StepRounds& rounds = context_.rounds;
  return rounds.applies_delayed || rounds.starts != RoundType::none || context_.method.schedule->wants_drift;
}

void Node::open_round() {
  agreement_.close();
  const MethodConfig& method = context_.method;
  const StepRounds& rounds = context_.rounds;
  const bool averages_now = rounds.starts == RoundType::average;  // which makes drift estimates obsolete
  if (const auto drift = drift_round_.close(); drift && !averages_now)
    context_.schedule.state().on_drift(*drift);
  if (rounds.applies_delayed) delayed_.apply();
  if (rounds.is_delayed) {
    delayed_.send();
  } else {
    // An outer optimizer that follows gossip rounds steps first, so that the nodes' results are averaged.
    if (averages_now && method.outer_on == OuterOn::gossip)
      context_.step_outer(context_.parameters.all(), parameters(), parameters());
    open_blocking_round();
  }
  if (method.schedule->wants_drift && !averages_now) drift_round_.open();
  if (!method.has_global_rounds() && (context_.batch.step + 1) % method.recipe.stop_check_every == 0)
    voting_.open(context_.engine, context_.batch.step, context_.phase, context_.votes.pack());
}

void Node::open_blocking_round() {
  if (context_.rounds.starts == RoundType::none) return;
  sent_stats_ = context_.stats;
  blocking_average_ = &blocking_average();
  context_.rounds.starts == RoundType::average ? blocking_average_->send({}) : gossip_.open();
  blocking_.mark_sent(context_.phase);
}

bool Node::close_round() {
  if (blocking_.open && context_.rounds.starts == RoundType::gossip) {
    gossip_.close();
  } else if (blocking_.open) {
    if (!blocking_average_->receive()) {
      blocking_.mark_sent(context_.phase);
      return false;
    }
    blocking_average_->apply();
  }
  blocking_.open = false;
  if (voting_.close()) context_.vote_totals = Votes::unpack(voting_.scalars[0], voting_.scalars[1]);
  const double waited_s = context_.engine.traffic().waited_s - waited_before_s_;
  context_.stats.waited_s += waited_s;
  if (context_.rounds.due == SyncAction::gradients && context_.batch.computed_s > 0)
    context_.wait_term = minimum_term(waited_s / (waited_s + context_.batch.computed_s));
  if (in_step_) agreement_.open();  // not after finish()
  in_step_ = false;
  context_.schedule.close(context_.batch.step);
  if (std::exchange(must_store_model_, false)) store_model();
  return true;
}

void Node::finish() {
  agreement_.close();
  drift_round_.close();
  const double weight = scalars_.next_weight();
  // The run ends with the shared model, so the steps since the last round must reach it.
  if (lookahead_ && !context_.schedule.shared_model_is_stale() && context_.stats.timed_steps > 0)
    context_.schedule.delay_timing().average_pending = true;
  context_.rounds = context_.schedule.end();
  must_store_model_ = touches_model();
  if (must_store_model_) fetch_model();
  if (context_.rounds.applies_delayed) delayed_.apply();
  if (shared_model().size > 0 && context_.rounds.starts == RoundType::none)
    context_.parameters.assign(shared_model());
  open_blocking_round();
  if (context_.storage != nullptr) context_.storage->finish(weight);
}

}  // namespace tacit
