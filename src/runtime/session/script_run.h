// A training script's side of a run, across membership changes.
#pragma once

#include <exception>
#include <functional>
#include <optional>

#include "backends/process_backend.h"
#include "session/collective_monitor.h"
#include "session/divergence_check.h"
#include "session/guarded_storage.h"
#include "session/replica.h"
#include "session/run_state.h"
#include "session/script_log.h"

namespace tacit {

// Starts and ends the run, and creates a Synchronizer for each generation. Not thread-safe.
class ScriptRun {
 public:
  // The state that a membership change discards.
  struct GenerationState {
    GenerationState(ScriptRun& run, Engine& opened)
        : engine(opened),
          replica(run.storage, opened, run.settings.layout.size(), run.settings.statistics.size()) {}

    Engine& engine;
    Replica replica;
    std::unique_ptr<Synchronizer> synchronizer;
    std::optional<DivergenceCheck> divergence;      // if other ranks have the same shared model
    std::optional<Replica::Snapshot> own_model;     // while the script holds the average
    std::optional<Replica::Snapshot> joined_model;  // while the script of a joining rank catches up
  };
  // The membership as the script sees it. The rank and the size may change whenever the generation increases.
  struct VisibleMembership {
    int rank;
    int size;
    long generation;
  };

  // Collective: connects the processes and broadcasts the model of rank 0. `run_backend` must run one rank
  // per process. It and `tensors` must outlive the run.
  ScriptRun(const LoopSettings& run_settings, Backend& run_backend, ModelStorage& tensors);
  // Fails the run on the other ranks if it has not ended.
  ~ScriptRun();
  ScriptRun(const ScriptRun&) = delete;
  ScriptRun& operator=(const ScriptRun&) = delete;

  // Runs `action` and returns true. On a membership change, discards the generation and returns false. Any
  // other exception ends the run on all ranks and is rethrown.
  bool attempt(const std::function<void()>& action);

  // Call the following three functions within attempt().
  // Collective: creates the generation, unless it exists.
  GenerationState& connect();
  // Collective, once the synchronizer needs nothing: gives all ranks the final model.
  void finish();
  void poll_interrupt();

  [[nodiscard]] bool is_connected() const { return generation_ && generation_->synchronizer; }
  [[nodiscard]] GenerationState& generation() { return *generation_; }
  // Returns this rank's node, or null while it is not connected.
  [[nodiscard]] Node* node() const { return is_connected() ? &generation_->synchronizer->node() : nullptr; }
  // Continues from the averaged model if the script has not restored its own.
  void keep_average();

  [[nodiscard]] bool has_ended() const { return state_ == RunStage::ended; }
  [[nodiscard]] bool has_failed() const { return failure_ != nullptr; }
  void throw_if_failed() const;
  // Returns the error that the other ranks get if this one exits too early.
  [[nodiscard]] std::string exited_early() const;

  const LoopSettings settings;
  ProcessBackend& backend;
  ModelStorage& storage;
  CollectiveMonitor collectives{backend};
  ScriptProgress progress;
  MethodConfig method;
  VisibleMembership membership;
  std::vector<std::string> member_names;  // by rank
  StepEvents events;
  ScriptLog log{membership.generation};
  GuardedStorage guarded{storage, {settings, method, backend, progress, events, log.warnings()}};
  StopFlag stop;

 private:
  enum class RunStage : unsigned char {
    closed,  // no engine is open
    open,    // from the attempt to open an engine until it is closed or abandoned
    ended,
  };

  void start();
  void start_divergence_check();
  void abandon_generation();
  void with_replica(const std::function<void(Replica&)>& body);

  std::optional<RunConfig> config_;
  std::optional<RunState> run_state_;
  std::optional<GenerationState> generation_;
  RunStage state_ = RunStage::closed;
  std::exception_ptr failure_;  // the exception that has ended the run
  int member_;                  // this rank's member id
};

}  // namespace tacit
