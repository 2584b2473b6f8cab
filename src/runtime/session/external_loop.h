// Makes a training script, with its own batches and optimizer, one rank of a run.
#pragma once

#include "session/batch_fingerprint.h"
#include "session/script_run.h"

namespace tacit {

// Turns a script's steps into polls of a Synchronizer, on the caller's thread, which also runs all storage
// callbacks. Not thread-safe. A failure in a step ends the run on all ranks; later steps throw the same
// exception.
class ExternalLoop {
 public:
  // Collective; see ScriptRun.
  ExternalLoop(const LoopSettings& settings, Backend& backend, ModelStorage& storage);

  [[nodiscard]] ScriptRun& run() { return run_; }
  [[nodiscard]] const ScriptRun& run() const { return run_; }
  [[nodiscard]] int rank() const { return run_.membership.rank; }
  [[nodiscard]] int size() const { return run_.membership.size; }
  // Returns the latest log record and all warnings. Ranks other than 0 get only their initial step.
  [[nodiscard]] const Summary& summary() const { return run_.log.summary(); }

  // Returns this rank's counters, without communication. After the end, returns the last log record.
  [[nodiscard]] LogRecord progress();

  // Runs a step up to the optimizer update. If it returns true, the script must apply its update and call
  // `end_step`. If it returns false, the step was skipped and is over.
  bool begin_step(const LoopBatch& batch);
  // Runs the step's round, if one is due, and logs. Returns true if the optimizer state has been reset.
  bool end_step();
  // Replaces the measured time of the following steps.
  void set_step_time(double seconds) { step_s_ = seconds; }
  // Leaves a fraction of the link to other traffic.
  void reserve_link(double fraction);
  // Replaces the learning rate of the step that awaits its update.
  void set_lr(double lr);
  // See tacit_set_timeout.
  void set_timeout(double seconds);
  // See tacit_set_weight_decay.
  void set_weight_decays(std::span<const double> decays);

  // Runs `call`, and repeats it if a membership change interrupts it. Its errors do not end the run.
  void call_between_steps(const char* operation, const std::function<void()>& call);

  // Takes part in the other ranks' rounds until all are out of data. All ranks then hold the same model.
  // Throws RuntimeError if their shared models differ.
  const Summary& end();
  // Asks to leave a run that may continue without this rank. Returns true once the other ranks have received
  // its updates; until then the script must keep making steps.
  bool request_leave();

 private:
  enum class Stage : unsigned char { between_steps, updating, ended };

  [[nodiscard]] Stage stage() const { return run_.has_ended() ? Stage::ended : stage_; }
  [[nodiscard]] Synchronizer& synchronizer() { return *run_.generation().synchronizer; }
  void expect_next_step(const LoopBatch& batch) const;
  void run_until_script();
  void run_synchronizer();
  void prepare_batch();
  void submit_batch();
  void skip_batch();
  void publish_membership();

  ScriptRun run_;
  BatchFingerprint fingerprint_{run_.progress, run_.log.warnings()};
  Stage stage_ = Stage::between_steps;
  double step_s_ = 0;  // see `set_step_time`
  double reserved_link_ = 0;
  std::vector<double> weight_decays_;  // by tensor, or empty
};

}  // namespace tacit
