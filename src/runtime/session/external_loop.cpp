// The steps of an ExternalLoop.
#include "session/external_loop.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <utility>

#include "base/error.h"
#include "base/key.h"
#include "base/scope_exit.h"

namespace tacit {
namespace {

constexpr long compared_batches = 8;
constexpr int max_compared_ranks = 4096;

}  // namespace

bool ExternalLoop::begin_step(const LoopBatch& batch) {
  if (failure_) std::rethrow_exception(failure_);
  if (stage_ == Stage::ended) {
    if (summary_.stop_reason == StopReason::left)
      fail<ErrorKind::call_order>("this rank has left the run and cannot make more steps");
    if (summary_.stop_reason == StopReason::stopped)
      fail<ErrorKind::peer_lost>(
          "the run has stopped because a rank left; set `min_ranks` to continue with fewer ranks");
    fail<ErrorKind::call_order>("the run has ended after {} steps and cannot make more", summary_.last.step);
  }
  if (stage_ != Stage::between_steps) fail<ErrorKind::call_order>("a step has begun already; end it first");
  if (method_.schedule->wants_loss && batch.usable && std::isnan(batch.loss)) {
    fail<ErrorKind::invalid_argument>(
        "schedule: {} adapts to the loss, but this step has none; pass the loss of each batch",
        print(settings_.recipe.schedule));
  }
  // A skipped step may have no learning rate, but schedules and outer steps need the same one on all ranks.
  const double lr = batch.usable || batch.lr > 0 ? batch.lr : batch_.lr;
  previous_lr_ = batch_.lr > 0 ? batch_.lr : lr;
  batch_ = {lr, batch.loss, batch.usable};
  fingerprint_batch(batch.loss);
  all_finite_ = true;
  has_new_gradients_ = was_restored_ = was_replaced_ = false;
  is_ready_.clear();

  script_averages_ = 0;
  if (method_.connects_sites() && !report_) describe_batch(StepReport().batch);
  if (script_step_++ >= step_) {
    try_on_engine([this] { submit_batch(); });
    run_until_script();
  } else {
    // After a membership change the other ranks may be some steps ahead. Skip batches to catch up.
    try_on_engine([this] {
      if (joined_model_) replica_->restore(*joined_model_);
      if (is_behind()) return;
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
  return std::exchange(state_was_reset_, false);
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
  was_replaced_ = false;
  run_until_script();
}

tacit_record ExternalLoop::record() const {
  tacit_record result{};
  result.step = step_;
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
  was_restored_ = false;
  was_replaced_ = false;
  if (!try_on_engine([this] { backend_.await_membership_change(0); })) run_until_script();
}

// Gives a site that has almost joined the chance to receive the final model.
void ExternalLoop::finish_uploads() {
  constexpr double patience_s = 30;
  constexpr double poll_s = 0.02;
  const double until_s = monotonic_seconds() + patience_s;
  const auto admit = [this] {
    backend_.defer_joins(false);
    serve_joining_sites();
    if (!uploads_.empty()) backend_.await_membership_change(poll_s);
  };
  do {
    if (!try_on_engine(admit)) run_until_script();
  } while (std::ranges::any_of(uploads_, &ModelUpload::is_almost_done) && monotonic_seconds() < until_s);
}

const Summary& ExternalLoop::end(SiteState state) {
  if (stage_ == Stage::updating || stage_ == Stage::round_started)
    fail<ErrorKind::call_order>("a step has begun; end it first");
  if (stage_ != Stage::ended && method_.connects_sites()) {
    final_step_ = step_;
    report_ = {.state = state, .batch = report_.value_or(StepReport()).batch};
    if (state != SiteState::leaving) finish_uploads();
  }
  out_of_data_ = true;
  if (stage_ != Stage::ended) {
    collectives_.end();
    try_on_engine([this] {
      if (poll_synchronizer() == Synchronizer::Need::batch)
        synchronizer_->submit_batch({.out_of_data = true, .step_s = step_s_});
    });
    run_until_script();
  }
  if (failure_) std::rethrow_exception(failure_);
  return summary_;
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
    serve_joining_sites();
    if (download_ && config_) download_->apply_rounds();  // it awaits admission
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
      if (!std::exchange(has_engine_, false)) throw;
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
    files_.reset();
    throw;
  }
}

// Continues the run, through any membership changes, until it needs the script or has ended.
void ExternalLoop::run_until_script() {
  while (!try_on_engine([this] { run_synchronizer(); })) {
  }
}

void ExternalLoop::run_synchronizer() {
  if (!std::exchange(has_engine_, true)) {
    connect(backend_.open_engine());
    if (download_) download_->apply_rounds();
    download_.reset();
    synchronizer_ = run_->make_synchronizer(*engine_, nullptr);
    start_divergence_check();
  }
  for (;;) {
    synchronizer_->begin_phase();
    switch (poll_synchronizer()) {
      case Synchronizer::Need::report:
        if (!submit_report()) return;
        break;
      case Synchronizer::Need::batch:
        prepare_batch();
        if (divergence_)
          divergence_->check_slice(synchronizer_->node().average_count(), method_.recipe.fragments);
        serve_joining_sites();
        stage_ = Stage::between_steps;
        if (!out_of_data_) return;
        poll_interrupt();
        synchronizer_->submit_batch({.out_of_data = true, .step_s = step_s_});
        break;
      case Synchronizer::Need::update:
        has_new_gradients_ = has_fetched_gradient_ && !out_of_data_;
        if (has_new_gradients_) storage_.put(Role::gradient, 0, synchronizer_->node().gradient());
        stage_ = Stage::updating;
        if (!out_of_data_) return;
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

Synchronizer::Need ExternalLoop::poll_synchronizer() {
  try {
    return synchronizer_->poll();
  } catch (const StatesDiffer& error) {
    divergence_->report(error.checksums);
  }
}

// A joining rank starts one step behind the others, so that its script's calls between steps line up with
// theirs.
void ExternalLoop::prepare_batch() {
  backend_.set_has_model(true);
  if (step_ != synchronizer_->step() && !state_loaded_) averages_ = 0;
  step_ = synchronizer_->step();
  if (!agrees_on_averages_) agree_on_averages();
  // A site's script follows the step of its record.
  if (state_loaded_ || method_.connects_sites()) script_step_ = step_;
  state_loaded_ = false;
  model_step_ = synchronizer_->node().model_step();
  if (synchronizer_->take_model_replacement()) was_replaced_ = true;
  const bool is_first = script_step_ < 0;
  if (is_first) {
    script_step_ = backend_.generation() == 1 ? step_ : std::max(step_ - 1, 0L);
    summary_.last.step = std::max(summary_.last.step, script_step_);
  }
  if (is_first || !is_behind()) publish_membership();
  if (is_first && is_behind())
    joined_model_ = replica_->snapshot();  // the script may load older weights before its first step
  if (std::exchange(needs_repair_, false)) repair(!batch_.usable);
  if (backend_.generation() == 1 && batch_requests_++ == compared_batches) compare_batches();
  has_fetched_gradient_ = false;
}

// A membership change can arrive after some ranks have completed a call of `average`. The other ranks,
// including those that join, must skip that call.
void ExternalLoop::agree_on_averages() {
  for (const auto& [count] : replica_->all_gather(std::array{static_cast<double>(averages_)}))
    averages_ = std::max(averages_, std::lround(count));
  agrees_on_averages_ = true;
}

// The gradient stays in the script's tensors until the Node fetches it.
void ExternalLoop::submit_batch() {
  ++batches_;
  averages_ = 0;
  keep_average();
  collectives_.count_step();
  const bool has_loss = !std::isnan(batch_.loss);
  const double loss = has_loss ? batch_.loss : 0;
  synchronizer_->submit_batch({batch_.usable ? loss : unknown, has_loss, false, step_s_});
}

// Continues from the averaged model if the script has not restored its own.
void ExternalLoop::keep_average() {
  if (own_model_ && synchronizer_ != nullptr) synchronizer_->node().drop_lookahead();
  own_model_.reset();
}

// All scripts see a new membership after the same number of batches, so they can reshard their data together.
void ExternalLoop::publish_membership() {
  rank_ = engine_->rank();
  size_ = engine_->size();
  generation_ = backend_.generation();
}

void ExternalLoop::poll_interrupt() {
  if (settings_.interrupted && settings_.interrupted())
    backend_.interrupt("its training script was interrupted");
}

void ExternalLoop::serve_joining_sites() {
  for (auto& connection : backend_.accept_downloads())
    uploads_.emplace_back(transfer_site(), std::move(connection));
  uploads_.remove_if([](ModelUpload& upload) { return !upload.advance(); });
}

std::optional<double> ExternalLoop::joining_bytes_per_s() const {
  std::optional<double> lowest;
  for (const ModelUpload& upload : uploads_) {
    if (const auto rate = upload.bytes_per_s()) lowest = std::min(*rate, lowest.value_or(*rate));
  }
  return lowest;
}

void ExternalLoop::run_pass(tacit_pass& pass) {
  storage_.run_pass(pass);
  shared_->log.record(pass);
}

void ExternalLoop::fingerprint_batch(double value) {
  if (batches_ < compared_batches && !std::isnan(value))
    batch_hash_ = Key(batch_hash_).at(std::bit_cast<std::uint64_t>(value)).bits();
}

// Warns about ranks whose first batches have equal hashes. A hash of 0 is unknown.
void ExternalLoop::compare_batches() {
  if (size() == 1 || size() > max_compared_ranks) return;
  std::vector<double> hashes(static_cast<std::size_t>(size()));
  constexpr int mantissa_bits = 53;
  if (batches_ == compared_batches)
    hashes[static_cast<std::size_t>(rank())] = static_cast<double>(batch_hash_ >> (64 - mantissa_bits));
  replica_->all_reduce({}, hashes);
  if (rank() != 0) return;
  std::vector<std::size_t> duplicates;
  for (std::size_t other = 0; other < hashes.size(); ++other) {
    if (hashes[other] != 0 && std::ranges::count(hashes, hashes[other]) > 1) duplicates.push_back(other);
  }
  if (duplicates.empty()) return;
  warn(fmt::format(
      "ranks {} train on the same batches, which wastes most of their work; give each rank its own data. "
      "With PyTorch: site.shard(loader)",
      fmt::join(duplicates, ", ")));
}

void ExternalLoop::gradient_ready(std::size_t tensor) {
  if (stage_ != Stage::between_steps || !synchronizer_->node().overlaps_gradients() || state_loaded_) return;
  const std::vector<TensorInfo>& tensors = settings_.layout.tensors;
  if (is_ready_.empty()) {
    is_ready_.resize(tensors.size());
    all_ready_from_ = tensors.size();
  }
  if (tensor >= tensors.size())
    fail<ErrorKind::invalid_argument>("there is no tensor {}; only {} are bound", tensor, tensors.size());
  if (is_ready_[tensor]) {
    fail<ErrorKind::call_order>(
        "the gradient of {} was completed a second time in one step, and may have been sent already; "
        "gradients cannot be sent early with gradient accumulation",
        tensors[tensor].name);
  }
  is_ready_[tensor] = true;
  const std::size_t previous = all_ready_from_;
  while (all_ready_from_ > 0 && is_ready_[all_ready_from_ - 1]) --all_ready_from_;
  if (all_ready_from_ < previous)
    synchronizer_->node().gradients_ready(synchronizer_->step(), tensors[all_ready_from_].offset);
}

void ExternalLoop::connect(Engine& engine) {
  collectives_.begin_generation();
  member_ = backend_.members()[static_cast<std::size_t>(backend_.first_rank())];
  engine_ = &engine;
  member_names_.clear();
  for (const int member : backend_.members()) member_names_.push_back(backend_.member_name(member));
  needs_repair_ = false;
  agrees_on_averages_ = backend_.generation() == 1 || method_.connects_sites();
  own_model_.reset();
  joined_model_.reset();
  replica_.emplace(storage_, engine, settings_.layout.size(), settings_.statistics.size());
  if (method_.exchanges_models() && settings_.guard)
    guard_.emplace(engine, member_names(), summary_.info.warnings);
}

void ExternalLoop::start_divergence_check() {
  divergence_.reset();
  const bool has_shared_model =
      shared_ || method_.looks_ahead || synchronizer_->node().identical_anchor().size > 0;
  if (!has_shared_model || engine_->size() == 1) return;
  divergence_.emplace(*engine_, settings_.layout, member_names(),
                      [this](Chunk range) { return checksum_of(range); });
}

// Returns the checksum of a range of the shared model, or 0 while `auto` averages gradients and so has none.
std::uint64_t ExternalLoop::checksum_of(Chunk range) {
  if (!runs_passes()) return model_checksum(range.offset, range.of(synchronizer_->node().identical_anchor()));
  if (const auto checksum = storage_.shared_checksum(range)) return *checksum;
  constexpr std::size_t max_piece_size = 1 << 18;
  std::vector<float> piece;
  std::uint64_t sum = 0;
  for (std::size_t done = 0; done < range.size; done += piece.size()) {
    piece.resize(std::min(max_piece_size, range.size - done));
    shared_->read(range.offset + done, buffer_of(piece));
    sum += model_checksum(range.offset + done, buffer_of(piece));
  }
  return sum;
}

void ExternalLoop::fetch(TensorList tensors, std::size_t first, Buffer to) {
  if (tensors.role == Role::gradient) has_fetched_gradient_ = true;
  if (saves_own_model_ && tensors.role == Role::parameters) return ops::copy(view(first, to.size), to);
  if (saves_own_model_ && tensors.role == Role::statistics) return ops::write(own_model_->statistics, to);
  storage_.fetch(tensors, first, to);
}

void ExternalLoop::put(TensorList tensors, std::size_t first, Buffer from) {
  if (tensors.role == Role::state && method_.optimizer_state == OptimizerStatePolicy::reset)
    state_was_reset_ = true;
  storage_.put(tensors, first, from);
}

Buffer ExternalLoop::view(std::size_t first, std::size_t count) {
  return saves_own_model_ ? own_model_->parameters.slice(first, count) : storage_.view(first, count);
}

void ExternalLoop::report_gradients_finite(bool finite) {
  all_finite_ = finite;
  needs_repair_ = !finite;
}

// Replicas that share only gradients never overwrite each other, so a corrupt one would stay corrupt.
void ExternalLoop::repair(bool suspect) {
  // A method that does not share gradients gets here only during a synchronous warm-up.
  const bool replicas_are_equal = method_.keeps_models_equal() || !method_.all_reduces_gradients();
  if (!settings_.guard || !replicas_are_equal) return;
  using Health = Replica::Health;
  const std::vector<int> repaired = replica_->repair(out_of_data_ ? Health::out_of_data
                                                     : suspect    ? Health::suspect
                                                                  : Health::healthy);
  for (const int rank : repaired) {
    if (engine_->rank() != 0 && engine_->rank() != rank) continue;
    warn(fmt::format(
        "the model of rank {} was corrupt near step {}. Its gradient was discarded and its model "
        "was restored from another rank. Check that rank's hardware, and code that writes to weights",
        backend_.members()[static_cast<std::size_t>(rank)], step_));
  }
}

bool ExternalLoop::accepts_update(const UpdateNorm& norm) {
  if (!guard_->accepts(step_, norm)) {
    was_restored_ = true;
    return false;
  }
  constexpr long patience = 32;  // steps
  const bool trains = !method_.connects_sites() && !out_of_data_ && batch_.usable && batch_.lr > 0 &&
                      backend_.generation() == 1;
  if (trains && batches_ >= patience && !guard_->has_seen_update() &&
      !std::exchange(warned_of_no_updates_, true)) {
    warn(fmt::format(
        "the parameters of rank {} have not changed in {} steps. tacit synchronizes the tensors it "
        "was given, so update them in place (`w -= ...`, not `w = w - ...`)",
        engine_->rank(), batches_));
  }
  return true;
}

void ExternalLoop::finish(double weight) {
  final_weight_ = weight;
  if (guard_) guard_->finish();
}

}  // namespace tacit
