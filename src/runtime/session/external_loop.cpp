// The steps of an ExternalLoop.
#include "session/external_loop.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/error.h"
#include "base/scope_exit.h"

namespace tacit {

bool ExternalLoop::begin_step(const LoopBatch& batch) {
  if (failure_) std::rethrow_exception(failure_);
  if (stage_ == Stage::ended) {
    if (log_.summary().stop_reason == StopReason::left)
      fail<ErrorKind::call_order>("this rank has left the run and cannot make more steps");
    if (log_.summary().stop_reason == StopReason::stopped)
      fail<ErrorKind::peer_lost>(
          "the run has stopped because a rank left; set `min_ranks` to continue with fewer ranks");
    fail<ErrorKind::call_order>("the run has ended after {} steps and cannot make more",
                                log_.summary().last.step);
  }
  if (stage_ != Stage::between_steps) fail<ErrorKind::call_order>("a step has begun already; end it first");
  if (method_.schedule->wants_loss && batch.usable && std::isnan(batch.loss)) {
    fail<ErrorKind::invalid_argument>(
        "schedule: {} adapts to the loss, but this step has none; pass the loss of each batch",
        print(settings_.recipe.schedule));
  }
  fingerprint_.add(batch.loss);
  events_ = {};
  ready_gradients_.clear();
  if (method_.connects_sites() && !report_) describe_batch(StepReport().batch);
  if (progress_.begin_step(batch)) {
    try_on_engine([this] { submit_batch(); });
    run_until_script();
  } else {
    // After a membership change the other ranks may be some steps ahead. Skip batches to catch up.
    try_on_engine([this] {
      if (joined_model_) replica_->restore(*joined_model_);
      if (progress_.is_behind()) return;
      joined_model_.reset();
      publish_membership();
    });
  }
  return stage_ == Stage::updating;
}

void ExternalLoop::end_step_async() {
  if (stage_ != Stage::updating)
    fail<ErrorKind::call_order>("no step has begun, or its round has been started already");
  stage_ = Stage::round_started;
  try_on_engine([this] {
    synchronizer_->submit_update();
    synchronizer_->start_round();
  });
}

bool ExternalLoop::end_step() {
  if (failure_) std::rethrow_exception(failure_);
  if (stage_ == Stage::updating) end_step_async();
  if (stage_ != Stage::round_started) fail<ErrorKind::call_order>("no step has begun; call begin_step first");
  run_until_script();
  return guarded_.take_state_reset();
}

void ExternalLoop::expect_site_between_steps() const {
  if (failure_) std::rethrow_exception(failure_);
  if (!method_.connects_sites() || stage_ != Stage::between_steps)
    fail<ErrorKind::call_order>("only a running site can make this call, and only between steps");
}

void ExternalLoop::describe_batch(const tacit_batch& batch) {
  expect_site_between_steps();
  if (report_) fail<ErrorKind::call_order>("a site describes its batch once, before its first step");
  validate_batch(batch);
  report_ = {.batch = batch};
  events_.was_replaced = false;
  run_until_script();
}

tacit_record ExternalLoop::record() const {
  tacit_record result{};
  result.step = progress_.step();
  result.model_step = model_step_;
  result.ended_by = -1;
  if (!synchronizer_ || !method_.connects_sites()) return result;
  const StepRecord& record = synchronizer_->record();
  for (int rank = 0; rank < engine_->size(); ++rank) {
    const int parts = record.partition.parts[static_cast<std::size_t>(rank)];
    if (rank == engine_->rank()) {
      result.first_part = result.total_parts;
      result.own_parts = parts;
      result.index = result.training_sites;
    }
    result.total_parts += parts;
    if (parts > 0) ++result.training_sites;
  }
  result.splits = record.partition.splits ? 1 : 0;
  result.has_unequal_ranks = record.has_unequal_ranks ? 1 : 0;
  result.coordinator = backend_.coordinator_rank();
  result.ended_by = record.find(SiteState::ending_job).value_or(-1);
  result.batch = record.batch;
  return result;
}

bool ExternalLoop::wait(double seconds) {
  expect_site_between_steps();
  bool has_changed = false;
  try_on_engine([&] {
    try {
      backend_.await_membership_change(seconds);
    } catch (const MembershipChanged&) {
      has_changed = true;
    }
  });
  return has_changed;
}

void ExternalLoop::poll() {
  expect_site_between_steps();
  events_.was_restored = false;
  events_.was_replaced = false;
  if (!try_on_engine([this] { backend_.await_membership_change(0); })) run_until_script();
}

// Gives a site that has almost joined the chance to receive the final model.
void ExternalLoop::finish_uploads() {
  constexpr double patience_s = 30;
  constexpr double poll_s = 0.02;
  const double until_s = monotonic_seconds() + patience_s;
  const auto admit = [this] {
    backend_.defer_joins(false);
    transfers_.serve();
    backend_.await_membership_change(poll_s);
  };
  do {
    if (!try_on_engine(admit)) run_until_script();
  } while (transfers_.is_worth_waiting(until_s));
}

const Summary& ExternalLoop::end(SiteState state) {
  if (stage_ == Stage::updating || stage_ == Stage::round_started)
    fail<ErrorKind::call_order>("a step has begun; end it first");
  const long final_step = progress_.step();
  if (stage_ != Stage::ended && method_.connects_sites()) {
    report_ = {.state = state, .batch = report_.value_or(StepReport()).batch};
    if (state != SiteState::leaving) finish_uploads();
  }
  progress_.end(final_step);
  if (stage_ != Stage::ended) {
    collectives_.end();
    try_on_engine([this] {
      if (synchronizer_->poll() == Synchronizer::Need::batch)
        synchronizer_->submit_batch({.out_of_data = true, .step_s = step_s_});
    });
    run_until_script();
  }
  if (failure_) std::rethrow_exception(failure_);
  return log_.summary();
}

bool ExternalLoop::request_leave() {
  if (method_.connects_sites()) end(SiteState::leaving);
  stop_.raise();
  return stage_ == Stage::ended;
}

// Runs `action` and returns true. On a membership change, drops the engine and the synchronizer and returns
// false. Any other exception ends the run on all ranks and is rethrown.
bool ExternalLoop::try_on_engine(const std::function<void()>& action) {
  // The interrupt callback and the collective monitor are active only while the script is blocked here.
  backend_.set_poll_callback([this] {
    poll_interrupt();
    transfers_.serve();
    transfers_.follow_rounds();
  });
  collectives_.set_blocked(true);
  const ScopeExit unblock([this] {
    collectives_.set_blocked(false);
    backend_.set_poll_callback({});
  });
  try {
    try {
      action();
      return true;
    } catch (...) {
      if (!has_engine_) throw;
      has_engine_ = false;
      keep_average();
      try {
        backend_.abandon_engine(std::move(synchronizer_));
      } catch (const MembershipChanged& change) {
        run_->change_membership(change.reason());
      }
      return false;
    }
  } catch (...) {
    stage_ = Stage::ended;
    failure_ = std::current_exception();
    log_.close();
    throw;
  }
}

// Continues the run, through any membership changes, until it needs the script or has ended.
void ExternalLoop::run_until_script() {
  while (!try_on_engine([this] { run_synchronizer(); })) {
  }
}

void ExternalLoop::run_synchronizer() {
  if (!has_engine_) {
    has_engine_ = true;
    connect(backend_.open_engine());
    transfers_.end_download(settings_);
    synchronizer_ = run_->make_synchronizer(*engine_, nullptr);
    start_divergence_check();
  }
  for (;;) {
    synchronizer_->begin_phase();
    switch (synchronizer_->poll()) {
      case Synchronizer::Need::report:
        if (!submit_report()) return;
        break;
      case Synchronizer::Need::batch:
        prepare_batch();
        if (divergence_)
          divergence_->check_slice(synchronizer_->node().average_count(), method_.recipe.fragments);
        transfers_.serve();
        stage_ = Stage::between_steps;
        if (!progress_.is_out_of_data()) return;
        poll_interrupt();
        synchronizer_->submit_batch({.out_of_data = true, .step_s = step_s_});
        break;
      case Synchronizer::Need::update:
        guarded_.return_gradient(synchronizer_->node().gradient());
        stage_ = Stage::updating;
        if (!progress_.is_out_of_data()) return;
        synchronizer_->submit_update();
        break;
      case Synchronizer::Need::messages: break;
      case Synchronizer::Need::nothing:
        if (divergence_ && !synchronizer_->has_left()) divergence_->check_model();
        return finish_run();
    }
  }
}

// Returns false if the script has yet to describe its batch.
bool ExternalLoop::submit_report() {
  backend_.set_has_model(true);
  const bool trains = !report_ || report_->state == SiteState::training;
  while (trains && engine_->size() < settings_.min_sites) backend_.await_membership_change(1);
  if (report_) {
    synchronizer_->submit_report(*report_);
  } else {
    prepare_batch();
  }
  return report_.has_value();
}

// A joining rank starts one step behind the others, so that its script's calls between steps line up with
// theirs.
void ExternalLoop::prepare_batch() {
  backend_.set_has_model(true);
  const long step = synchronizer_->step();
  progress_.set_step(step);
  if (method_.connects_sites()) {
    progress_.set_script_step(step);  // a site's script follows the step of its record
  } else {
    progress_.agree_on_averages(*replica_, backend_.generation());
  }
  model_step_ = synchronizer_->node().model_step();
  if (synchronizer_->take_model_replacement()) events_.was_replaced = true;
  const bool is_first = !progress_.has_started();
  if (is_first) {
    progress_.set_script_step(backend_.generation() == 1 ? step : std::max(step - 1, 0L));
    log_.set_first_step(progress_.script_step());
  }
  if (is_first || !progress_.is_behind()) publish_membership();
  if (is_first && progress_.is_behind())
    joined_model_ = replica_->snapshot();  // the script may load older weights before its first step
  guarded_.prepare_step(*replica_);
  if (backend_.generation() == 1) fingerprint_.compare_if_due(*replica_, *engine_);
}

// The gradient stays in the script's tensors until the Node fetches it.
void ExternalLoop::submit_batch() {
  keep_average();
  collectives_.count_step();
  const LoopBatch& batch = progress_.batch();
  const bool has_loss = !std::isnan(batch.loss);
  const double loss = has_loss ? batch.loss : 0;
  synchronizer_->submit_batch({batch.usable ? loss : unknown, has_loss, false, step_s_});
}

// Continues from the averaged model if the script has not restored its own.
void ExternalLoop::keep_average() {
  if (own_model_ && synchronizer_ != nullptr) synchronizer_->node().drop_lookahead();
  own_model_.reset();
}

// All scripts see a new membership after the same number of batches, so they can reshard their data together.
void ExternalLoop::publish_membership() {
  published_ = {engine_->rank(), engine_->size(), backend_.generation()};
}

void ExternalLoop::poll_interrupt() {
  if (settings_.interrupted && settings_.interrupted())
    backend_.interrupt("its training script was interrupted");
}

void ExternalLoop::gradient_ready(std::size_t tensor) {
  if (stage_ != Stage::between_steps || !synchronizer_->node().overlaps_gradients() || progress_.has_loaded())
    return;
  if (const auto first = ready_gradients_.add(tensor))
    synchronizer_->node().gradients_ready(synchronizer_->step(), *first);
}

void ExternalLoop::connect(Engine& engine) {
  collectives_.begin_generation();
  member_ = backend_.members()[static_cast<std::size_t>(backend_.first_rank())];
  engine_ = &engine;
  member_names_.clear();
  for (const int member : backend_.members()) member_names_.push_back(backend_.member_name(member));
  own_model_.reset();
  joined_model_.reset();
  replica_.emplace(storage_, engine, settings_.layout.size(), settings_.statistics.size());
  guarded_.begin_generation(engine, member_names_);
}

void ExternalLoop::start_divergence_check() {
  divergence_.reset();
  const bool has_shared_model = guarded_.shared_state() != nullptr || method_.looks_ahead ||
                                synchronizer_->node().identical_anchor().size > 0;
  if (!has_shared_model || engine_->size() == 1) return;
  const DivergenceCheck::Context context{
      backend_, *engine_, settings_.layout, member_names_, *synchronizer_->member_state(), log_.warnings()};
  divergence_.emplace(context,
                      [this](Chunk range) { return guarded_.checksum_of(synchronizer_->node(), range); });
  synchronizer_->set_divergence_handler(std::bind_front(&DivergenceCheck::report, &*divergence_));
}

}  // namespace tacit
