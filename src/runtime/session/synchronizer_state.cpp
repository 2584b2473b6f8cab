// The Synchronizer's initialization, checkpoints and membership changes.
#include <algorithm>
#include <utility>

#include "base/error.h"
#include "base/text.h"
#include "session/synchronizer.h"

namespace tacit {

void Synchronizer::initialize() {
  if (!run_.options.resume.empty()) return resume(find_checkpoint(run_.options.resume));
  if (!is_log_step()) phase_ = Phase::batch;
  if (task_ != nullptr) {
    std::vector<float> parameters(node_.parameters().size);
    task_->initialize(parameters);
    if (!run_.options.init.empty()) read_model(run_.options.init, schema(), parameters, model_buffers_);
    engine_.ops().write(parameters, node_.parameters());
  } else {
    node_.fetch_model();  // the script's model has been broadcast already
  }
  node_.begin();
}

// With a different recipe or membership, starts from the averaged model and keeps the state that still
// applies.
void Synchronizer::resume(const Checkpoint& checkpoint) {
  const std::optional<Recipe> old_recipe = saved_recipe_if_different(checkpoint, run_.method.recipe);
  const bool same_nodes = checkpoint.matches_job(engine_.size()) && !follows_membership_change();
  if (same_nodes && !old_recipe) {
    node_.begin();
    load_state(checkpoint, engine_.rank(), [this](Archive& archive) { serialize(archive); });
    if (logged_step_ == step_ || !is_log_step()) phase_ = Phase::batch;
    return;
  }
  const auto write_piece = [this](std::size_t first, ConstVec values) {
    node_.chunks().pass(
        Chunk{first, values.size()}, Parameters::Access::write, [&](const Parameters::Visit& visit) {
          engine_.ops().write(values.subspan(visit.chunk.offset - first, visit.chunk.size), visit.x);
        });
  };
  read_model(checkpoint.model_path(), schema(), write_piece, model_buffers_);
  measurement_.put_model_buffers();
  step_ = checkpoint.step;
  node_.begin(step_);
  const auto source_rank = checkpoint.substitute_rank(engine_.rank());
  if (follows_membership_change() || !source_rank) return;
  load_state(checkpoint, *source_rank, [&](Archive& archive) {
    check_task(archive);
    measurement_.serialize(archive);
    if (!old_recipe) return node_.load_shared_state(archive);
    ReusableState kept = reusable_state(*old_recipe, run_.method);
    kept.residual = kept.residual && same_nodes;
    node_.load_reusable_state(archive, kept);
    if (kept.inner) node_.optimizers_diverged();
  });
}

// Saves the hash of `text`, or throws Error if the loaded hash differs. `what` completes the message.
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

// Writes this node's state. The measurement that follows provides the averaged model and reports whether all
// nodes have succeeded, which commits the checkpoint.
void Synchronizer::save() {
  checkpoint_ = checkpoint_at(run_.options.output_dir, step_, engine_.size());
  checkpoint_->step_ms = run_.info.step_ms;
  const std::vector<int> members = run_.backend.members();
  checkpoint_->ranks_renumbered = !std::ranges::is_sorted(members) || members.back() >= engine_.size();
  try_write([this] {
    begin_checkpoint(*checkpoint_);
    write_state(checkpoint_->state_path(engine_.rank()), [this](Archive& archive) { serialize(archive); });
  });
  phase_ = is_ending_ ? Phase::open_final_round : Phase::measure;
}

// A full disk must not end the run.
void Synchronizer::try_write(const std::function<void()>& write) {
  if (!write_error_.empty()) return;
  try {
    write();
  } catch (const WriteError& error) {
    write_error_ = error.what();
  }
}

bool Synchronizer::writes_host_files() const {
  return engine_.rank() == run_.backend.first_rank() && run_.backend.writes_host_files();
}

// Also writes the final model, and the files of a checkpoint that each host needs once.
void Synchronizer::receive_averaged_model() {
  std::optional<ModelWriter> saved_model;
  if (checkpoint_ && writes_host_files() && write_error_.empty())
    saved_model.emplace(checkpoint_->model_path(), schema());
  if (is_ending_ && engine_.rank() == 0 && summary_ != nullptr && !run_.options.output_dir.empty())
    final_model_.emplace(run_.options.output_dir / "model.safetensors", schema());
  const auto append = [&](ConstVec piece) {
    if (saved_model) saved_model->append(piece);
    if (final_model_) final_model_->append(piece);
  };
  measurement_.receive(saved_model || final_model_ ? Measurement::Consumer(append) : nullptr);
  if (!saved_model) return;
  try_write([&] {
    saved_model->commit(measurement_.averaged_buffers());
    write_file(checkpoint_->recipe_path(), print(run_.method.recipe), AtomicFile::Mode::durable);
    prepare_checkpoint(*checkpoint_);
  });
}

// Commits the checkpoint if all nodes have written their parts, and otherwise deletes it.
void Synchronizer::finish_checkpoint() {
  if (!checkpoint_) return;
  const Measurement::Totals all = measurement_.totals();
  // A crash may leave the newest checkpoint on only some hosts' disks, so all hosts keep the previous one.
  const int keep = std::max(run_.options.keep_checkpoints, all.hosts > 1 ? 2 : 1);
  if (all.failed_saves > 0) {
    if (writes_host_files()) abort_checkpoint(*checkpoint_);
    warn(fmt::format(
        "there is no checkpoint of step {}: {} could not write ({}). The previous checkpoint is kept, and "
        "the next one will be attempted as scheduled",
        checkpoint_->step,
        all.failed_saves > 1 ? fmt::format("{} ranks", all.failed_saves)
                             : fmt::format("rank {}", all.failed_ranks),
        write_error_.empty() ? "is its disk full?" : write_error_));
  } else {
    committed_step_ = step_;
    if (writes_host_files()) try_write([&] { commit_checkpoint(*checkpoint_, keep); });
    if (!write_error_.empty()) warn(write_error_);
  }
  checkpoint_.reset();
  write_error_.clear();
}

// An interrupted resynchronization saves nothing, so the next one starts from the same state.
void Synchronizer::save_for_resync() {
  if (saved_ == nullptr) return;
  if (phase_ != Phase::resync || resync_->have_reported()) {
    const long progress = engine_.progress() + (phase_ == Phase::done ? 1 : 0);
    saved_->last = {static_cast<double>(run_.backend.generation()), static_cast<double>(progress)};
  }
  if (phase_ == Phase::resync) return;
  if (node_.abort_rounds()) ++step_;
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
  if (engine_.rank() == run_.backend.first_rank())  // one node per process reports the change
    local.on_reported = [this](const MembershipChange& change) { emit(&Sink::on_membership_change, change); };
  resync_.emplace(run_.method, node_, engine_, std::move(local));
  phase_ = Phase::resync;
}

void Synchronizer::resync() {
  has_posted_ = resync_->next(step_);
  if (has_posted_) return;
  resync_.reset();
  if (engine_.rank() == run_.backend.first_rank()) saved_->log->complete();
  measurement_.put_model_buffers();
  if (task_ == nullptr) node_.optimizers_diverged();  // a script's optimizer state is not shared
  node_.store_model();
  saved_->archive = {};
  saved_->buffers.clear();
  saved_->joined = false;
  is_ending_ = step_ >= run_.options.steps && !run_.options.endless;
  const bool logs = is_log_step() && logged_step_ != step_;
  phase_ = is_ending_ ? final_phase() : logs ? Phase::measure : Phase::batch;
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
