// Makes a training script, with its own batches and optimizer, one rank of a run.
#pragma once

#include <exception>
#include <functional>
#include <list>
#include <optional>

#include "backends/process_backend.h"
#include "session/collective_monitor.h"
#include "session/divergence_check.h"
#include "session/model_transfer.h"
#include "session/replica.h"
#include "session/run_directory.h"
#include "session/run_state.h"
#include "session/update_guard.h"

namespace tacit {

struct LoopSettings {
  std::string method;   // name of the recipe
  Recipe recipe;        // its `inner` is ignored
  std::string backend;  // spec of the backend
  RunOptions options;   // `steps` is 0 if unknown
  Layout layout;
  Layout statistics;         // one tensor for each layer with running means and variances
  int optimizer_states = 0;  // number of optimizer state vectors, for recipes that average or reset them
  long batch_size = 0, steps_per_epoch = 0;  // examples per step and steps per epoch; 0: unknown
  // Polled on the caller's thread while it blocks in the TCP backend. Returning true fails the run.
  std::function<bool()> interrupted = {};
  std::vector<ConfigEntry> config_entries = {};  // further settings that must be equal on all processes
  bool guard = true;                             // reject non-finite and outsized updates; see UpdateGuard
  bool adaptive_optimizer = false;               // see InnerOptimizer::normalizes_updates
  int threads = 1;                               // for passes over the parameters
  long long model_step = 0;                      // the job's steps that a site's model contains
  int min_sites = 1;                             // a site waits while its job has fewer
  std::optional<long> resumed_step = {};         // a site's first step, or that up to which the log is kept
  std::function<void(const ModelDownload::Progress&)> on_download = {};  // called before `interrupted`
};

struct LoopBatch {
  double lr = 0;
  double loss = unknown;  // optional
  bool usable = true;     // false if the gradient must be discarded, e.g. because it is not finite
};

// Drives a Synchronizer on the caller's thread, which also runs all storage callbacks. Not thread-safe. A
// failure in a step ends the run on all ranks; later steps throw the same exception.
class ExternalLoop final : private ModelStorage, private Sink {
 public:
  // Collective: connects the processes and broadcasts the model of rank 0. `backend` must run one rank per
  // process. It and `storage` must outlive the loop.
  ExternalLoop(const LoopSettings& settings, Backend& backend, ModelStorage& storage);
  // Fails the run on the other ranks if it has not ended.
  ~ExternalLoop() override;
  ExternalLoop(const ExternalLoop&) = delete;
  ExternalLoop& operator=(const ExternalLoop&) = delete;

  // The rank and the size may change whenever the generation increases.
  [[nodiscard]] int rank() const { return rank_; }
  [[nodiscard]] int size() const { return size_; }
  [[nodiscard]] long generation() const { return generation_; }

  // Records a value that identifies the next batch, to detect ranks with equal data. The loss is used too.
  void fingerprint_batch(double value);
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
  [[nodiscard]] bool all_finite() const { return all_finite_; }
  // Returns whether the current step has replaced the script's gradients.
  [[nodiscard]] bool has_new_gradients() const { return has_new_gradients_; }
  // Returns whether the last step has discarded this rank's update and restored its model.
  [[nodiscard]] bool was_restored() const { return was_restored_; }
  // Returns whether a joining site's model has replaced this site's in the current step.
  [[nodiscard]] bool was_replaced() const { return was_replaced_; }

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
  [[nodiscard]] const Summary& summary() const { return summary_; }
  // Returns this rank's node, or null while there is none.
  [[nodiscard]] Node* node() { return synchronizer_ ? &synchronizer_->node() : nullptr; }

 private:
  enum class Stage : unsigned char { between_steps, updating, round_started, ended };
  class ScriptOptimizer;

  // Steps (external_loop.cpp).
  bool try_on_engine(const std::function<void()>& action);
  void run_until_script();
  void run_synchronizer();
  [[nodiscard]] Synchronizer::Need poll_synchronizer();
  void connect(Engine& engine);
  void expect_site_between_steps() const;
  void finish_uploads();
  [[nodiscard]] bool submit_report();
  void start_divergence_check();
  void prepare_batch();
  void agree_on_averages();
  void submit_batch();
  void keep_average();
  void publish_membership();
  void poll_interrupt();
  void serve_joining_sites();
  void compare_batches();
  [[nodiscard]] std::uint64_t checksum_of(Chunk range);
  void repair(bool suspect);
  void warn(std::string text) { summary_.info.warnings.push_back(std::move(text)); }

  // The sink that keeps `summary_` up to date.
  void on_start(const RunInfo& info) override;
  void on_metrics(const LogRecord& record) override { summary_.last = record; }
  void on_warning(const Warning& warning) override { warn(warning.text); }
  void on_membership_change(const MembershipChange& change) override;
  void on_finish(const Summary& summary) override;

  // The script's storage as the Node sees it.
  void fetch(TensorList tensors, std::size_t first, Buffer to) override;
  void put(TensorList tensors, std::size_t first, Buffer from) override;
  Buffer view(std::size_t first, std::size_t count) override;
  bool is_direct() const override { return storage_.is_direct(); }
  bool runs_passes() const override {
    return method_.connects_sites() && method_.looks_ahead && storage_.runs_passes();
  }
  void run_pass(tacit_pass& pass) override;
  SharedState* shared_state() override { return shared_.get(); }
  std::optional<double> joining_bytes_per_s() const override;
  void fetch_row_moments(std::size_t tensor, Vec moments) override {
    storage_.fetch_row_moments(tensor, moments);
  }
  void synchronize() override { storage_.synchronize(); }
  int threads() const override { return settings_.threads; }
  DType format(std::size_t tensor) const override { return storage_.format(tensor); }
  void report_gradients_finite(bool finite) override;
  bool checks_updates() const override { return guard_.has_value(); }
  bool accepts_update(const UpdateNorm& norm) override;
  bool is_ordinary_update(const UpdateNorm& norm) override { return guard_->is_ordinary(norm); }
  void finish(double weight) override;

  // Start and end of the run, and calls between steps (external_loop_calls.cpp).
  void start_run();
  [[nodiscard]] TransferSite transfer_site();
  void download_model();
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
  // Returns whether the script is behind the run, so that it must skip steps and collective calls.
  [[nodiscard]] bool is_behind() const { return script_step_ < step_; }

  const LoopSettings settings_;
  ProcessBackend& backend_;
  ModelStorage& storage_;
  CollectiveMonitor collectives_{backend_};
  Method method_;

  std::unique_ptr<SharedState> shared_;
  StopFlag stop_;
  Summary summary_;
  std::optional<RunDirectory> files_;
  std::vector<Sink*> sinks_ = {this};
  std::optional<RunConfig> config_;
  std::optional<RunState> run_;

  std::optional<ModelDownload> download_;  // until this site has joined
  std::list<ModelUpload> uploads_;

  // Rebuilt in each generation.
  bool has_engine_ = false;  // from the attempt to open it until it is closed or abandoned
  Engine* engine_ = nullptr;
  std::vector<std::string> member_names_;
  std::unique_ptr<Synchronizer> synchronizer_;
  std::optional<Replica> replica_;
  std::optional<Replica::Snapshot> own_model_;     // while the script holds the average
  std::optional<Replica::Snapshot> joined_model_;  // while the script of a joining rank catches up
  std::optional<UpdateGuard> guard_;
  std::optional<DivergenceCheck> divergence_;  // if there are other ranks with the same shared model

  Stage stage_ = Stage::between_steps;
  std::exception_ptr failure_;  // the exception that has ended the run
  int rank_, size_;             // as reported to the script
  long generation_ = 1;
  int member_;                      // this rank's member id
  long step_ = 0;                   // steps that the run has completed
  long script_step_ = -1;           // steps that the script has begun; -1 before the start
  long final_step_ = 0;             // at which the script has called `end`
  long batches_ = 0;                // batches submitted in this session
  long batch_requests_ = 0;         // batches that the synchronizer has asked for in the first generation
  std::uint64_t batch_hash_ = 0;    // hash of the first batches
  long averages_ = 0;               // calls of `average` that the run has completed after `step_`
  long script_averages_ = 0;        // calls that the script has completed after `script_step_`
  bool agrees_on_averages_ = true;  // with the other ranks of this generation
  bool out_of_data_ = false;
  bool state_loaded_ = false;     // `load` may have changed the step
  bool needs_repair_ = false;     // some rank's gradient was unusable in the last step
  bool is_averaged_ = false;      // `average` has been called
  bool saves_own_model_ = false;  // `own_model_` replaces the script's while the state is saved
  bool warned_of_no_updates_ = false;
  double final_weight_ = 0;
  double step_s_ = 0;                            // see `set_step_time`
  std::optional<StepReport> report_;             // of a site, once it has described its batch
  long long model_step_ = settings_.model_step;  // while there is no synchronizer

  // The current step.
  LoopBatch batch_;
  double previous_lr_ = 0;
  std::vector<bool> is_ready_;      // by tensor; empty until the first `gradient_ready`
  std::size_t all_ready_from_ = 0;  // this tensor and all later ones are ready
  bool has_fetched_gradient_ = false, has_new_gradients_ = false, all_finite_ = true;
  bool was_restored_ = false, was_replaced_ = false, state_was_reset_ = false;
};

}  // namespace tacit
