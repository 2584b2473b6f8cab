#include "runner/checkpointer.h"

#include <fmt/ranges.h>

#include <algorithm>

#include "base/error.h"
#include "runner/model_reader.h"
#include "runner/write_file.h"

namespace tacit {
namespace {

std::string describe_state(const ReusableState& kept) {
  std::vector<const char*> names;
  if (kept.inner) names.push_back("`inner`");
  if (kept.outer) names.push_back("`outer`");
  if (kept.residual) names.push_back("`gradients`");
  return names.empty() ? "" : fmt::format("the state of {}", fmt::join(names, " and "));
}

ReusableState reusable_state(const Recipe& old_recipe, const MethodConfig& after) {
  Recipe relevant;  // without extensions, which a checkpoint must not be able to load
  relevant.inner = old_recipe.inner;
  relevant.gradients = has_extension(old_recipe.gradients) ? ParsedSpec{"dense", {}} : old_recipe.gradients;
  if (old_recipe.topology.name != "none") relevant.topology.name = "ring";
  const MethodConfig before = after.with(relevant);
  const Recipe& new_recipe = after.recipe;
  const bool same_inner = old_recipe.inner.name == new_recipe.inner.name && after.inner->num_buffers() > 0 &&
                          before.inner->num_buffers() == after.inner->num_buffers();
  // Inner states that differ between nodes would make identical models diverge.
  const bool would_diverge = !before.keeps_models_equal() && after.keeps_models_equal();
  return {
      same_inner && !would_diverge,
      old_recipe.outer.name == new_recipe.outer.name && after.outer->num_buffers > 0,
      after.gradients->needs_error_feedback && print(old_recipe.gradients) == print(new_recipe.gradients)};
}

}  // namespace

std::string resume_warning(const RunConfig& run, const Checkpoint& checkpoint) {
  if (!checkpoint.matches_job(run.info.nodes)) {
    return fmt::format(
        "the checkpoint has {} nodes {}; resuming from the averaged model at step {}, with the optimizer "
        "state of one saved node on each node; error-feedback residuals are reset",
        checkpoint.nodes,
        checkpoint.nodes == run.info.nodes ? "and was saved after a membership change"
                                           : fmt::format("and this run has {}", run.info.nodes),
        checkpoint.step);
  }
  const auto saved = saved_recipe_if_different(checkpoint, run.method.recipe);
  if (!saved) return "";
  const std::string kept = describe_state(reusable_state(*saved, run.method));
  return fmt::format(
      "the checkpoint was saved with a different recipe (changed: {}); resuming from the averaged model at "
      "step {}{}{}; all other state is reset",
      fmt::join(differing_keys(*saved, run.method.recipe), ", "), checkpoint.step,
      kept.empty() ? "" : " and ", kept);
}

void Checkpointer::resume(Synchronizer& synchronizer, const Checkpoint& checkpoint) const {
  const bool is_joining = synchronizer.follows_membership_change();
  if (!is_joining && checkpoint.step >= run_.options.steps) {
    fail("{} has already completed {} steps, and this run has only {}; increase steps",
         run_.options.resume.string(), checkpoint.step, run_.options.steps);
  }
  Node& node = synchronizer.node();
  const std::optional<Recipe> old_recipe = saved_recipe_if_different(checkpoint, run_.method.recipe);
  const bool same_nodes = checkpoint.matches_job(engine_.size()) && !is_joining;
  if (same_nodes && !old_recipe) {
    synchronizer.begin(0);
    return load_state(checkpoint, engine_.rank(), [&](Archive& archive) { synchronizer.serialize(archive); });
  }
  read_model(checkpoint.model_path(), synchronizer.schema(), node.parameters().span(),
             synchronizer.model_buffers());
  synchronizer.begin(checkpoint.step);
  const auto source_rank = checkpoint.substitute_rank(engine_.rank());
  if (is_joining || !source_rank) return;
  load_state(checkpoint, *source_rank, [&](Archive& archive) {
    synchronizer.check_task(archive);
    synchronizer.measurement().serialize(archive);
    if (!old_recipe) return node.load_shared_state(archive);
    ReusableState kept = reusable_state(*old_recipe, run_.method);
    kept.residual = kept.residual && same_nodes;
    node.load_reusable_state(archive, kept);
    if (kept.inner) node.stop_averaging_gradients();
  });
}

void Checkpointer::save(Synchronizer& synchronizer) {
  checkpoint_ = checkpoint_at(run_.options.output_dir, synchronizer.step(), engine_.size());
  checkpoint_->step_ms = run_.info.step_ms;
  const std::vector<int> members = run_.backend.members();
  checkpoint_->ranks_renumbered = !std::ranges::is_sorted(members) || members.back() >= engine_.size();
  try_write([&] {
    begin_checkpoint(*checkpoint_);
    write_state(checkpoint_->state_path(engine_.rank()),
                [&](Archive& archive) { synchronizer.serialize(archive); });
  });
}

bool Checkpointer::prepare(Synchronizer& synchronizer, ConstVec averaged_model) {
  if (checkpoint_ && synchronizer.writes_host_files()) {
    try_write([&] {
      ModelWriter model(checkpoint_->model_path(), synchronizer.schema());
      model.append(averaged_model);
      model.commit(synchronizer.measurement().averaged_buffers());
      write_file(checkpoint_->recipe_path(), print(run_.method.recipe), AtomicFile::Mode::durable);
      prepare_checkpoint(*checkpoint_);
    });
  }
  return write_error_.empty();
}

void Checkpointer::commit(Synchronizer& synchronizer) {
  if (!checkpoint_) return;
  const Measurement::Totals all = synchronizer.measurement().totals();
  // A crash may leave the newest checkpoint on only some hosts' disks, so all hosts keep the previous one.
  const int keep = std::max(run_.options.keep_checkpoints, all.hosts > 1 ? 2 : 1);
  if (all.failed_saves > 0) {
    if (synchronizer.writes_host_files()) abort_checkpoint(*checkpoint_);
    synchronizer.warn(fmt::format(
        "there is no checkpoint of step {}: {} could not write ({}). The previous checkpoint is kept, and "
        "the next one will be attempted as scheduled",
        checkpoint_->step,
        all.failed_saves > 1 ? fmt::format("{} ranks", all.failed_saves)
                             : fmt::format("rank {}", all.failed_ranks),
        write_error_.empty() ? "is its disk full?" : write_error_));
  } else {
    committed_step_ = checkpoint_->step;
    if (synchronizer.writes_host_files()) try_write([&] { commit_checkpoint(*checkpoint_, keep); });
    if (!write_error_.empty()) synchronizer.warn(write_error_);
  }
  checkpoint_.reset();
  write_error_.clear();
}

// A full disk must not end the run.
void Checkpointer::try_write(const std::function<void()>& write) {
  if (!write_error_.empty()) return;
  try {
    write();
  } catch (const WriteError& error) {
    write_error_ = error.what();
  }
}

}  // namespace tacit
