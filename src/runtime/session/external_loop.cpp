#include "session/external_loop.h"

#include <algorithm>
#include <cmath>

#include "base/error.h"

namespace tacit {

ExternalLoop::ExternalLoop(const LoopSettings& settings, Backend& backend, ModelStorage& storage)
    : run_(settings, backend, storage) {
  run_until_script();
}

void ExternalLoop::expect_next_step(const LoopBatch& batch) const {
  run_.throw_if_failed();
  if (stage() == Stage::ended) {
    if (summary().stop_reason == StopReason::left)
      fail<ErrorKind::call_order>("this rank has left the run and cannot make more steps");
    if (summary().stop_reason == StopReason::stopped)
      fail<ErrorKind::peer_lost>(
          "the run has stopped because a rank left; set `min_ranks` to continue with fewer ranks");
    fail<ErrorKind::call_order>("the run has ended after {} steps and cannot make more", summary().last.step);
  }
  if (stage() != Stage::between_steps) fail<ErrorKind::call_order>("a step has begun already; end it first");
  if (run_.method.schedule->wants_loss && batch.usable && std::isnan(batch.loss)) {
    fail<ErrorKind::invalid_argument>(
        "schedule: {} adapts to the loss, but this step has none; pass the loss of each batch",
        print(run_.settings.recipe.schedule));
  }
}

bool ExternalLoop::begin_step(const LoopBatch& batch) {
  expect_next_step(batch);
  fingerprint_.add(batch.loss);
  run_.events = {};
  if (run_.has_ended()) return false;
  if (run_.progress.begin_step(batch)) {
    do {  // again if a membership change has interrupted the step on all nodes
      run_.attempt([this] { submit_batch(); });
      run_until_script();
    } while (stage() == Stage::between_steps && run_.progress.step() < run_.progress.script_step());
  } else {
    run_.attempt([this] { skip_batch(); });
  }
  return stage() == Stage::updating;
}

void ExternalLoop::set_lr(double lr) {
  run_.throw_if_failed();
  if (stage() != Stage::updating) fail<ErrorKind::call_order>("no step awaits its update");
  run_.progress.set_lr(lr);
}

void ExternalLoop::set_timeout(double seconds) {
  run_.throw_if_failed();
  if (!(seconds > 0)) fail("the timeout must be positive, got {}", seconds);
  run_.generation().engine.set_timeout(seconds);
}

void ExternalLoop::reserve_link(double fraction) {
  if (!(fraction >= 0 && fraction < 1)) fail("the reserved fraction must be in [0, 1), got {}", fraction);
  reserved_link_ = fraction;
}

void ExternalLoop::set_weight_decays(std::span<const double> decays) {
  const std::size_t tensors = run_.settings.layout.tensors.size();
  if (decays.size() != tensors)
    fail("weight decay: expected one value for each of the {} parameters, got {}", tensors, decays.size());
  for (const double decay : decays) {
    if (!std::isfinite(decay)) fail("weight decay must be finite, got {}", decay);
  }
  weight_decays_.assign(decays.begin(), decays.end());
}

LogRecord ExternalLoop::progress() {
  if (run_.node() == nullptr) return summary().last;
  LogRecord record = synchronizer().measurement().own_counters();
  record.step = synchronizer().step();
  return record;
}

bool ExternalLoop::end_step() {
  run_.throw_if_failed();
  if (stage() != Stage::updating) fail<ErrorKind::call_order>("no step has begun; call begin_step first");
  run_.attempt([this] {
    run_.node()->count_weight_decay(weight_decays_);
    synchronizer().submit_update();
  });
  run_until_script();
  return run_.guarded.take_state_reset();
}

const Summary& ExternalLoop::end() {
  if (stage() == Stage::updating) fail<ErrorKind::call_order>("a step has begun; end it first");
  run_.progress.end();
  if (stage() != Stage::ended) {
    run_.collectives.end();
    run_.attempt([this] {
      if (synchronizer().poll() == Synchronizer::Need::batch)
        synchronizer().submit_batch({.out_of_data = true, .step_s = step_s_});
    });
    run_until_script();
  }
  run_.throw_if_failed();
  return summary();
}

bool ExternalLoop::request_leave() {
  run_.stop.raise();
  return stage() == Stage::ended;
}

void ExternalLoop::call_between_steps(const char* operation, const std::function<void()>& call) {
  if (stage() != Stage::between_steps) {
    fail<ErrorKind::call_order>("cannot {} {}; do that between steps, before end()", operation,
                                stage() == Stage::ended ? "after the run has ended" : "during a step");
  }
  std::exception_ptr error;
  const auto action = [&] {
    try {
      call();
    } catch (const MembershipChanged&) {
      throw;
    } catch (...) {
      error = std::current_exception();
    }
  };
  while (run_.is_connected() && !run_.attempt(action)) run_until_script();
  if (error) std::rethrow_exception(error);
}

// Continues the run, through any membership changes, until it needs the script or has ended.
void ExternalLoop::run_until_script() {
  while (!run_.attempt([this] { run_synchronizer(); })) {
  }
}

void ExternalLoop::run_synchronizer() {
  std::optional<DivergenceCheck>& divergence = run_.connect().divergence;
  for (;;) {
    synchronizer().begin_phase();
    switch (synchronizer().poll()) {
      case Synchronizer::Need::batch:
        prepare_batch();
        if (divergence) divergence->check_slice(run_.node()->average_count(), run_.method.recipe.fragments);
        stage_ = Stage::between_steps;
        if (!run_.progress.is_out_of_data()) return;
        run_.poll_interrupt();
        synchronizer().submit_batch({.out_of_data = true, .step_s = step_s_});
        break;
      case Synchronizer::Need::update:
        run_.guarded.return_gradient(run_.node()->gradient());
        stage_ = Stage::updating;
        if (!run_.progress.is_out_of_data()) return;
        synchronizer().submit_update();
        break;
      case Synchronizer::Need::messages: break;
      case Synchronizer::Need::nothing:
        if (!run_.progress.is_out_of_data()) run_.progress.set_step(synchronizer().step());
        return run_.finish();
    }
  }
}

// A joining rank starts one step behind the others, so that its script's calls between steps line up with
// theirs.
void ExternalLoop::prepare_batch() {
  ScriptRun::GenerationState& current = run_.generation();
  const long step = synchronizer().step();
  run_.progress.set_step(step);
  run_.progress.agree_on_averages(current.replica, run_.backend.generation());
  const bool is_first = !run_.progress.has_started();
  if (is_first) {
    run_.progress.set_script_step(run_.backend.generation() == 1 ? step : std::max(step - 1, 0L));
    run_.log.set_first_step(run_.progress.script_step());
  }
  if (is_first || !run_.progress.is_behind()) publish_membership();
  // The script may load older weights before its first step.
  if (is_first && run_.progress.is_behind()) current.joined_model = current.replica.snapshot();
  run_.guarded.prepare_step(current.replica);
  if (run_.backend.generation() == 1) fingerprint_.compare_if_due(current.replica, current.engine);
}

// The gradient stays in the script's tensors until the Node fetches it.
void ExternalLoop::submit_batch() {
  run_.keep_average();
  run_.collectives.count_step();
  const LoopBatch& batch = run_.progress.batch();
  const bool has_loss = !std::isnan(batch.loss);
  const double loss = has_loss ? batch.loss : 0;
  synchronizer().submit_batch({batch.usable ? loss : unknown, has_loss, false, step_s_, reserved_link_});
}

// After a membership change the other ranks may be some steps ahead. The script skips batches to catch up.
void ExternalLoop::skip_batch() {
  ScriptRun::GenerationState& current = run_.generation();
  if (current.joined_model) current.replica.restore(*current.joined_model);
  if (run_.progress.is_behind()) return;
  current.joined_model.reset();
  publish_membership();
}

// All scripts see a new membership after the same number of batches, so they can reshard their data together.
void ExternalLoop::publish_membership() {
  run_.membership = {run_.backend.first_rank(), run_.backend.nodes(), run_.backend.generation()};
}

}  // namespace tacit
