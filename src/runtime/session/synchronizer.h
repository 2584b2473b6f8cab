// One node's side of a run, as a passive state machine.
#pragma once

#include <functional>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include "files/atomic_file.h"
#include "files/state_file.h"
#include "session/measurement.h"
#include "session/resync.h"

namespace tacit {

// The categories of work in a trace.
enum class Activity : std::uint8_t { gradient, update, mixing, averaging, measuring, saving };

// Takes each rank's distance from the average of models that must be identical. Returns a warning that names
// the ranks that differ, or an empty string.
std::string replica_mismatch_warning(std::span<const double> distances);

struct BatchResult {
  double loss = 0;       // not finite: the gradient is unusable
  bool has_loss = true;  // if false, `loss` is left out of log records
  bool out_of_data = false;
  double step_s = 0;  // replaces the measured time if it is positive
  double reserved_link = 0;
};

// Runs a Node through the stages of each step, and logs, saves checkpoints and resynchronizes between steps.
// The caller owns the training loop: it calls poll(), supplies what that asks for, and polls again. Not
// thread-safe.
class Synchronizer final : public NodeState {
 public:
  enum class Need : unsigned char {
    batch,     // compute a gradient, and call submit_batch()
    update,    // step the optimizer, and call submit_update()
    messages,  // let any other nodes on this thread run, and call begin_phase()
    nothing,   // the run has ended
  };
  using Tracer = std::function<void(long step, Activity, double start_s, double waited_s, double end_s)>;

  // `task` is null if and only if `run.storage` is set. `saved` takes the node's state across membership
  // changes and may be null. All references must outlive the synchronizer.
  Synchronizer(const RunConfig& run, Engine& engine, LocalTask* task, const StopFlag& stop,
               MemberState* saved = nullptr);
  // Makes this synchronizer fill `summary` and write to `sinks`. Call it on one synchronizer per process.
  void set_outputs(std::span<Sink* const> sinks, Summary* summary);
  // Sets a function that is called after each stage.
  void set_tracer(Tracer tracer) { tracer_ = std::move(tracer); }

  // Continues until it needs the caller. It waits only for messages that were sent before begin_phase().
  [[nodiscard]] Need poll();
  // Reports that all other nodes on this thread have run since this one needed messages.
  void begin_phase();
  // Takes the result of a batch and starts the gradient exchange, if the step has one.
  void submit_batch(const BatchResult& result);
  // Takes the parameters after an optimizer step.
  void submit_update();

  void save_for_resync() override;

  // Adds a warning to the summary and the sinks, if this synchronizer has them.
  void warn(const std::string& text);
  // Saves or loads the node's complete state. Must be called between steps.
  void serialize(Archive& archive);
  // Throws RuntimeError if the state in `archive` is for another task or recipe. serialize() does this first.
  void check_recipe(Archive& archive) const;
  void check_task(Archive& archive) const;
  // Starts training at `step` with fresh state; see LocalTask::initialize.
  void begin(long step) { node_.begin(step_ = step); }
  [[nodiscard]] bool follows_membership_change() const { return saved_ != nullptr && saved_->log != nullptr; }
  // Returns whether this node writes the files that each host needs once.
  [[nodiscard]] bool writes_host_files() const {
    return engine_.rank() == run_.backend.first_rank() && run_.backend.writes_host_files();
  }
  [[nodiscard]] ModelSchema schema() const { return {run_.model.traits.layout, run_.model.buffers}; }
  [[nodiscard]] Measurement& measurement() { return measurement_; }
  [[nodiscard]] Node& node() { return node_; }
  // Returns the buffers that a built-in task updates; see ModelBuffers.
  [[nodiscard]] Vec model_buffers() { return model_buffers_; }
  // Returns whether this node has left a run that continues without it.
  [[nodiscard]] bool has_left() const { return stop_reason_ == StopReason::left; }
  // Returns the number of completed steps.
  [[nodiscard]] long step() const { return step_; }

 private:
  enum class Stage : unsigned char {
    // A step.
    batch,
    caller_batch,  // paused
    update,
    caller_update,  // paused
    open_round,
    close_round,
    // Between steps and at the end of the run.
    save,
    open_final_round,
    close_final_round,
    measure,
    evaluate,
    log,
    resync,  // after a membership change
    done,
  };

  // The state at the start of the current stage.
  struct StageStart {
    Stage stage = Stage::batch;
    long step = 0, averages = 0;
    double time_s = 0, waited_s = 0;
  };

  // Steps (synchronizer.cpp).
  [[nodiscard]] bool must_wait() const;
  void run_stage();
  void dispatch();
  void record_stage_time();
  void begin_batch();
  void update();
  void end_step();
  [[nodiscard]] bool must_stop(double stop_votes) const;
  bool try_to_leave();
  void leave();
  [[nodiscard]] Stage first_final_stage() const;

  // Logging (synchronizer_logging.cpp).
  [[nodiscard]] bool is_log_step() const;
  void evaluate();
  void log();
  void check_stop_conditions(const LogRecord& record);
  void check_replicas();
  void check_stability();
  void check_speedup();
  void check_stragglers(const RankStats& stats);
  void compare_batch_times();
  // Sends an event to all sinks. A full disk only causes a warning: the sink catches up once there is space.
  template <class Event>
  void emit(void (Sink::*method)(const Event&), const std::type_identity_t<Event>& event) {
    for (Sink* sink : sinks_) {
      try {
        (sink->*method)(event);
      } catch (const WriteError& error) {
        if (!std::exchange(warned_of_write_error_, true)) warn(error.what());
      }
    }
  }

  // Initialization, checkpoints and membership changes (synchronizer_state.cpp).
  void initialize();
  void check_hash(Archive& archive, const char* key, const std::string& text, const char* what) const;
  void begin_resync();
  void resync();
  void serialize_for_resync(Archive& archive);
  void serialize_common(Archive& archive);

  const RunConfig& run_;
  Engine& engine_;
  LocalTask* const task_;
  const StopFlag& stop_;
  MemberState* const saved_;
  Node node_;
  std::vector<float> model_buffers_;
  Measurement measurement_;
  std::span<Sink* const> sinks_;
  Summary* summary_ = nullptr;
  Tracer tracer_;

  Stage stage_ = Stage::measure;  // the next one to run
  StageStart stage_start_;
  bool has_posted_ = false;  // a measurement or resync round has started since begin_phase()
  long step_ = 0;
  double step_start_s_ = 0;
  double batch_start_s_ = 0, waited_before_batch_s_ = 0;
  double stop_voted_s_ = unknown;  // when this node first voted to stop
  bool is_ending_ = false;         // the next log record is the last
  StopReason stop_reason_ = StopReason::finished;
  std::optional<Resync> resync_;

  long log_records_ = 0;
  long logged_step_ = -1;
  long reported_period_step_ = -1;
  RankStats pending_stats_, total_stats_;  // since the last log record, and since the start
  std::vector<double> batch_times_s_;      // a script's batch times since `batch_times_start_s_`
  double batch_times_start_s_ = 0;
  long next_reported_back_off_ = 1;
  double slow_since_s_ = unknown;  // slower than one node or DDP; infinite after the warning
  bool warned_of_replicas_ = false, warned_of_write_error_ = false, warned_of_straggler_ = false;

  std::optional<ModelWriter> final_model_;  // written and not yet committed
};

}  // namespace tacit
