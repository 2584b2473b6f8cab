// The position of a training script in its run.
#pragma once

#include <optional>

#include "files/log_record.h"
#include "session/replica.h"

namespace tacit {

struct LoopBatch {
  double lr = 0;
  double loss = unknown;  // optional
  bool usable = true;     // false if the gradient must be discarded, e.g. because it is not finite
};

// Counts the steps of a script and those of its run, and the averages between them. After a membership change
// the script may be behind, and must skip steps and collective calls until it has caught up.
class ScriptProgress {
 public:
  // Returns the number of steps that the run has completed.
  [[nodiscard]] long step() const { return run_.step; }
  // Returns the number of steps that the script has begun.
  [[nodiscard]] long script_step() const { return script_.step; }
  [[nodiscard]] bool is_behind() const { return script_.step < run_.step; }
  [[nodiscard]] bool has_started() const { return state_ != ProgressStage::starting; }
  // Returns whether the script has loaded a state since the last `set_step`.
  [[nodiscard]] bool has_loaded() const { return state_ == ProgressStage::loaded; }

  // Sets the run's step, and after a load also the script's.
  void set_step(long step);
  void set_script_step(long step);
  void mark_loaded() { state_ = ProgressStage::loaded; }

  // Counts a step of the script. Returns false if the run has completed it already.
  [[nodiscard]] bool begin_step(const LoopBatch& batch);
  [[nodiscard]] const LoopBatch& batch() const { return batch_; }
  // Returns the number of steps in this session that were not skipped.
  [[nodiscard]] long batches() const { return batches_; }
  // Returns the learning rate of the current or the previous step.
  [[nodiscard]] double lr(long step) const { return step < run_.step ? previous_lr_ : batch_.lr; }
  void set_lr(double lr) { batch_.lr = lr; }

  // Returns whether the run has completed the script's next average already.
  [[nodiscard]] bool skips_average() const { return is_behind() || script_.averages < run_.averages; }
  [[nodiscard]] bool has_averaged() const { return has_averaged_; }
  void count_average();
  // Collective, if the generation is new: adopts the highest count of averages.
  void agree_on_averages(Replica& replica, long generation);

  // Records that the script has run out of data.
  void end() { is_out_of_data_ = true; }
  [[nodiscard]] bool is_out_of_data() const { return is_out_of_data_; }

 private:
  enum class ProgressStage : unsigned char { starting, running, loaded };
  struct StepCounters {
    long step = 0;
    long averages = 0;  // completed after that step
  };

  ProgressStage state_ = ProgressStage::starting;
  StepCounters run_, script_;
  long agreed_generation_ = 1;
  bool has_averaged_ = false;
  bool is_out_of_data_ = false;
  LoopBatch batch_;
  double previous_lr_ = 0;
  long batches_ = 0;
};

}  // namespace tacit
