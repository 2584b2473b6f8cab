#pragma once

#include "runner/checkpoint.h"
#include "session/synchronizer.h"

namespace tacit {

// Returns a warning if the run cannot resume exactly from the checkpoint, or else an empty string.
std::string resume_warning(const RunConfig& run, const Checkpoint& checkpoint);

// Saves and resumes one node of a built-in task.
class Checkpointer final : public CheckpointWriter {
 public:
  // Both arguments must outlive this object.
  Checkpointer(const RunConfig& run, const Engine& engine) : run_(run), engine_(engine) {}

  // With a different recipe or membership, starts from the averaged model and keeps the state that still
  // applies. Throws RuntimeError if the checkpoint is unusable.
  void resume(Synchronizer& synchronizer, const Checkpoint& checkpoint) const;

  void save(Synchronizer& synchronizer) override;
  bool prepare(Synchronizer& synchronizer, ConstVec averaged_model) override;
  void commit(Synchronizer& synchronizer) override;
  long committed_step() const override { return committed_step_; }

 private:
  void try_write(const std::function<void()>& write);

  const RunConfig& run_;
  const Engine& engine_;
  std::optional<Checkpoint> checkpoint_;  // being written and not yet committed
  std::string write_error_;               // why this node could not write its part of it
  long committed_step_ = -1;
};

}  // namespace tacit
