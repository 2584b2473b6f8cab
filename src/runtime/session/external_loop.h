// Makes a training script, with its own batches and optimizer, one rank of a run.
#pragma once

#include <exception>
#include <functional>
#include <optional>

#include "backends/process_backend.h"
#include "session/batch_fingerprint.h"
#include "session/collective_monitor.h"
#include "session/divergence_check.h"
#include "session/guarded_storage.h"
#include "session/ready_gradients.h"
#include "session/replica.h"
#include "session/run_state.h"
#include "session/script_log.h"

namespace tacit {

// Drives a Synchronizer on the caller's thread, which also runs all storage callbacks. Not thread-safe. A
// failure in a step ends the run on all ranks; later steps throw the same exception.
class ExternalLoop {
 public:
  // Collective: connects the processes and broadcasts the model of rank 0. `backend` must run one rank per
  // process. It and `storage` must outlive the loop.
  ExternalLoop(const LoopSettings& settings, Backend& backend, ModelStorage& storage);
  // Fails the run on the other ranks if it has not ended.
  ~ExternalLoop();
  ExternalLoop(const ExternalLoop&) = delete;
  ExternalLoop& operator=(const ExternalLoop&) = delete;

  // The rank and the size may change whenever the generation increases.
  [[nodiscard]] int rank() const { return published_.rank; }
  [[nodiscard]] int size() const { return published_.size; }
  [[nodiscard]] long generation() const { return published_.generation; }

  // Records a value that identifies the next batch, to detect ranks with equal data. The loss is used too.
  void fingerprint_batch(double value) { fingerprint_.add(value); }
  // Reports during the backward pass that a tensor's gradient is final, so that it can be sent early. At most
  // once per tensor and step.
  void gradient_ready(std::size_t tensor);

  // Runs a step up to the optimizer update. If it returns true, the script must apply its update and call
  // `end_step`. If it returns false, the step was skipped and is over.
  bool begin_step(const LoopBatch& batch);
  // Optional, after the update: starts the step's round. The script must not touch its tensors until
  // `end_step`.
  void end_step_async();
  // Completes the round and logs. Returns true if the optimizer state has been reset.
  bool end_step();
  // Replaces the measured time of the following steps.
  void set_step_time(double seconds) { step_s_ = seconds; }

  // The following functions are for sites, between steps; see tacit.h.
  void describe_batch(const tacit_batch& batch);
  [[nodiscard]] tacit_record record() const;
  [[nodiscard]] const std::vector<std::string>& member_names() const { return member_names_; }
  [[nodiscard]] bool wait(double seconds);
  void poll();
  [[nodiscard]] bool has_new_shared_model() const {
    return stage_ == Stage::between_steps && synchronizer_ && synchronizer_->node().has_new_shared_model();
  }
  // On a site, copies the shared model. Between steps; does not communicate.
  void copy_shared_model(Buffer to);
  // Returns whether all ranks' gradients were finite, if the current step has exchanged them.
  [[nodiscard]] bool all_finite() const { return events_.all_finite; }
  // Returns whether the current step has replaced the script's gradients.
  [[nodiscard]] bool has_new_gradients() const { return events_.has_new_gradients; }
  // Returns whether the last step has discarded this rank's update and restored its model.
  [[nodiscard]] bool was_restored() const { return events_.was_restored; }
  // Returns whether a joining site's model has replaced this site's in the current step.
  [[nodiscard]] bool was_replaced() const { return events_.was_replaced; }

  // Collective, between steps: replaces the parameters and running statistics with their averages.
  void average();
  // Undoes `average` on this rank.
  void restore();
  // Writes this rank's state, including its parameters. Between steps.
  void save(const std::filesystem::path& file);
  // Collective, between steps. Returns whether any rank has loaded another's state; all then reset their own.
  bool load(const std::filesystem::path& file);

  [[nodiscard]] const Method& method() const { return method_; }

  // Takes part in the other ranks' rounds until all are out of data. All ranks then hold the same model.
  // Throws Error if their shared models differ.
  const Summary& end(SiteState state = SiteState::out_of_data);
  // Waits until all ranks exit after the same step without having called `end`. Throws Error, and fails
  // the run, if a rank keeps training or if no rank completes a step for `timeout_s`.
  void exit_barrier(double timeout_s);
  // Asks to leave a run that may continue without this rank. Returns true once the other ranks have received
  // its updates; until then the script must keep making steps, unless it is a site.
  bool request_leave();
  // Returns the latest log record and all warnings. Ranks other than 0 get only their initial step.
  [[nodiscard]] const Summary& summary() const { return log_.summary(); }
  // Returns this rank's node, or null while there is none.
  [[nodiscard]] Node* node() { return synchronizer_ ? &synchronizer_->node() : nullptr; }

 private:
  enum class Stage : unsigned char { between_steps, updating, round_started, ended };
  struct Membership {
    int rank, size;
    long generation;
  };

  // Steps (external_loop.cpp).
  bool try_on_engine(const std::function<void()>& action);
  void run_until_script();
  void run_synchronizer();
  void connect(Engine& engine);
  void expect_site_between_steps() const;
  void finish_uploads();
  [[nodiscard]] bool submit_report();
  void start_divergence_check();
  void prepare_batch();
  void submit_batch();
  void keep_average();
  void publish_membership();
  void poll_interrupt();

  // Start and end of the run, and calls between steps (external_loop_calls.cpp).
  void start_run();
  [[nodiscard]] TransferSite transfer_site();
  void finish_run();
  void with_replica(const std::function<void()>& body);
  void call_between_steps(const char* operation, const std::function<void()>& call);
  void expect_no_gradients() const;
  // Starts a collective call of the script; see CollectiveMonitor.
  void expect_all_ranks(const std::string& call, const CollectiveMonitor::Limit& limit = {});
  // Returns the error that the other ranks get if this one exits too early.
  [[nodiscard]] std::string exited_early() const;
  struct LoadVote {
    bool is_readable = false, is_foreign = false;  // a foreign state is another rank's
    long step = 0;
  };
  // Returns whether any rank's state is foreign. Throws Error on all ranks unless all can load the same step.
  bool vote_to_load(const LoadVote& own);

  const LoopSettings settings_;
  ProcessBackend& backend_;
  ModelStorage& storage_;
  CollectiveMonitor collectives_{backend_};
  ScriptProgress progress_;
  Method method_;
  Membership published_;  // as reported to the script
  StepEvents events_;
  ScriptLog log_{backend_, published_.generation};
  SiteTransfers transfers_{backend_};
  GuardedStorage guarded_{storage_,
                          {settings_, method_, backend_, progress_, transfers_, events_, log_.warnings()}};
  BatchFingerprint fingerprint_{progress_, log_.warnings()};
  ReadyGradients ready_gradients_{settings_.layout};
  StopFlag stop_;
  std::optional<RunConfig> config_;
  std::optional<RunState> run_;

  // Rebuilt in each generation.
  bool has_engine_ = false;  // from the attempt to open it until it is closed or abandoned
  Engine* engine_ = nullptr;
  std::vector<std::string> member_names_;
  std::unique_ptr<Synchronizer> synchronizer_;
  std::optional<Replica> replica_;
  std::optional<Replica::Snapshot> own_model_;     // while the script holds the average
  std::optional<Replica::Snapshot> joined_model_;  // while the script of a joining rank catches up
  std::optional<DivergenceCheck> divergence_;      // if there are other ranks with the same shared model

  Stage stage_ = Stage::between_steps;
  std::exception_ptr failure_;                   // the exception that has ended the run
  int member_;                                   // this rank's member id
  double step_s_ = 0;                            // see `set_step_time`
  std::optional<StepReport> report_;             // of a site, once it has described its batch
  long long model_step_ = settings_.model_step;  // while there is no synchronizer
};

}  // namespace tacit
