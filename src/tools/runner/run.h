// Runs a built-in task with a method on a backend.
#pragma once

#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "runner/trainer.h"

namespace tacit {

// Parses "loss=0.2" or "accuracy=0.9".
StopTarget parse_target(const std::string& text);
// Parses a range such as "100..120".
StepRange parse_step_range(const std::string& text);

// A task whose data is sharded over the nodes of a backend. Methods under comparison share one.
struct Workload {
  ParsedSpec task_spec, backend_spec;
  std::unique_ptr<Task> task;
  std::unique_ptr<ShardedTask> shards;
  std::unique_ptr<Backend> backend;
  int nodes = 1;

  // Returns whether this is the primary (logging) process.
  [[nodiscard]] bool is_primary() const { return backend->first_rank() == 0; }
};
// `nodes`, if set, overrides the backend's number of nodes. `seed` determines the data.
Workload make_workload(const std::string& task, const std::string& backend, std::optional<long> nodes,
                       long seed);
// Regenerates the workload's data from another seed.
void reseed(Workload& workload, long seed);

// A run of one method on a built-in task.
struct TaskRun : RunConfig {
  // Builds and owns the method. Throws RuntimeError for an invalid configuration.
  TaskRun(const Workload& workload, const std::string& name, const Recipe& recipe,
          const RunOptions& requested);
  // The arguments must outlive the run. The caller sets the options and the names in `info`.
  TaskRun(const MethodConfig& run_method, const Task& run_task, const ShardedTask& run_shards,
          Backend& backend);

  // Records the spec of the backend in `info`.
  void describe_backend(const ParsedSpec& spec);
  // Trains the nodes of this process. Every process gets the summary; only the primary one writes to sinks.
  Summary train(const RunState::SinkFactory& make_sinks, const StopFlag& stop) const;
  Summary train(std::span<Sink* const> sinks, const StopFlag& stop) const {
    return train([&] { return sinks; }, stop);
  }

  const Task& task;
  const ShardedTask& shards;

 private:
  TaskRun(const std::shared_ptr<const MethodConfig>& owned_method, const Workload& workload);

  std::shared_ptr<const MethodConfig> owned_method_;
};

// A sink that keeps the log records in memory.
class MemorySink : public Sink {
 public:
  void on_metrics(const LogRecord& record) override { records_.push_back(record); }

  [[nodiscard]] const std::vector<LogRecord>& records() const { return records_; }

 private:
  std::vector<LogRecord> records_;
};

// Creates the trainer of one node, for callers that use `Backend::run` directly. It does not support
// membership changes.
std::unique_ptr<Trainer> make_trainer(const TaskRun& run, Engine& engine, const StopFlag& stop);

// Returns a warning if the run has diverged or dropped updates, or else an empty string.
std::string divergence_warning(const Summary& summary);

// Returns the CPU seconds of one gradient on this machine, as the median of several.
double measure_step_time(const Task& task, const ShardedTask& shards, int nodes);
// Sets `step_ms` on a simulated backend that trains a neural model and has none: to `earlier_ms`, the value
// of the resumed run, or else to a measurement. Replaces the workload's backend and its spec. Returns a
// footnote for tables of times, or an empty string if nothing has changed.
std::string calibrate_step_time(Workload& workload, double earlier_ms = unknown);

}  // namespace tacit
