// The Synchronizer's initialization, checkpoints and membership changes.
#include <utility>

#include "base/error.h"
#include "base/text.h"
#include "session/synchronizer.h"

namespace tacit {

void Synchronizer::initialize() {
  if (task_ != nullptr) {
    task_->initialize(*this);
  } else {
    node_.fetch_model();  // the script's model has been broadcast already
    begin(0);
  }
  if (logged_step_ == step_ || !is_log_step()) stage_ = Stage::batch;
}

// Saves the hash of `text`, or throws RuntimeError if the loaded hash differs. `what` completes the message.
void Synchronizer::check_hash(Archive& archive, const char* key, const std::string& text,
                              const char* what) const {
  const auto expected = static_cast<std::int64_t>(fnv1a(text));
  std::int64_t stored = expected;
  archive.scalar(key, stored);
  if (stored == expected) return;
  if (run_.options.resume.empty()) fail("the state was saved with a different recipe");
  fail("{} was saved with a different {}", run_.options.resume.string(), what);
}

void Synchronizer::check_task(Archive& archive) const {
  check_hash(archive, "task", run_.info.task,
             "task; resume with the task in its run.jsonl, or start from its model with --init");
}

void Synchronizer::check_recipe(Archive& archive) const {
  check_task(archive);
  Recipe recipe = run_.method.recipe;
  recipe.description.clear();  // does not affect the results
  check_hash(archive, "run", print(recipe) + run_.info.task, "recipe than the one in its recipe.toml");
}

void Synchronizer::serialize(Archive& archive) {
  check_recipe(archive);
  archive.scalar("step", step_);
  archive.scalar("log_records", log_records_);
  archive.scalar("logged_step", logged_step_);
  if (!archive.loading()) measurement_.fetch_model_buffers();
  if (!model_buffers_.empty()) archive.buffer("model_buffers", model_buffers_);
  if (archive.loading()) measurement_.put_model_buffers();
  measurement_.serialize(archive);
  node_.serialize(archive);
}

// An interrupted resynchronization saves nothing, so the next one starts from the same state.
void Synchronizer::save_for_resync() {
  if (saved_ == nullptr) return;
  if (stage_ != Stage::resync || resync_->have_reported()) {
    const long progress = engine_.progress() + (stage_ == Stage::done ? 1 : 0);
    saved_->last = {static_cast<double>(run_.backend.generation()), static_cast<double>(progress)};
  }
  if (stage_ == Stage::resync) return;
  saved_->average = engine_.changes_in_lockstep() ? node_.open_average() : std::nullopt;
  if (node_.abort_rounds() && !saved_->average) ++step_;
  saved_->archive = {};
  serialize_for_resync(saved_->archive);
  saved_->archive.start_loading();
  saved_->buffers = node_.detach_buffers();
}

// A joining rank has no saved state. It initializes as usual and then receives the others' state.
void Synchronizer::begin_resync() {
  if (saved_->archive.empty()) {
    initialize();
  } else {
    node_.begin();
    serialize_for_resync(saved_->archive);
    node_.inherit_buffers(saved_->buffers);
    node_.store_model();  // the script needs a valid model even if the resynchronization fails
  }
  Resync::Local local{*saved_, [this](Archive& archive) { serialize_common(archive); }, model_buffers_, {}};
  // One node per process reports the change, unless a script's job does so for all its sessions.
  if (engine_.rank() == run_.backend.first_rank() && !engine_.changes_in_lockstep())
    local.on_reported = [this](const MembershipChange& change) { emit(&Sink::on_membership_change, change); };
  resync_.emplace(run_.method, node_, engine_, std::move(local));
  stage_ = Stage::resync;
}

void Synchronizer::resync() {
  has_posted_ = resync_->next(step_);
  if (has_posted_) return;
  resync_.reset();
  if (engine_.rank() == run_.backend.first_rank()) saved_->log->complete();
  measurement_.put_model_buffers();
  // A script's optimizer state is not shared, and may lack steps that others have taken.
  if (task_ == nullptr && !engine_.changes_in_lockstep()) node_.stop_averaging_gradients();
  node_.store_model();
  saved_->archive = {};
  saved_->buffers.clear();
  saved_->joined = false;
  if (const auto average = std::exchange(saved_->average, std::nullopt)) {
    stage_ = Stage::close_round;
    return node_.reopen(*average);
  }
  is_ending_ = step_ >= run_.options.steps && !run_.options.endless;
  const bool logs = is_log_step() && logged_step_ != step_;
  stage_ = is_ending_ ? first_final_stage() : logs ? Stage::measure : Stage::batch;
}

void Synchronizer::serialize_for_resync(Archive& archive) {
  serialize_common(archive);
  PrefixedArchive own(archive, "own.");
  if (!archive.loading()) measurement_.fetch_model_buffers();
  if (!model_buffers_.empty()) own.buffer("model_buffers", model_buffers_);
  measurement_.serialize(own);
  node_.serialize_local(own);
}

// Serializes the state that must be equal on all nodes.
void Synchronizer::serialize_common(Archive& archive) {
  archive.scalar("step", step_);
  archive.scalar("log_records", log_records_);
  archive.scalar("logged_step", logged_step_);
  measurement_.serialize_time(archive);
  node_.serialize_common(archive);
}

}  // namespace tacit
