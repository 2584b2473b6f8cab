// The configuration of a training run, shared by built-in tasks and training scripts.
#pragma once

#include <algorithm>
#include <atomic>
#include <filesystem>
#include <limits>
#include <memory>
#include <optional>
#include <string>

#include "backends/backend.h"
#include "files/log_record.h"
#include "kernels/model_buffers.h"
#include "method/node_settings.h"

namespace tacit {

// A target for the averaged model that ends a run: a maximum "loss" or a minimum "accuracy".
struct StopTarget {
  std::string metric;
  double value = 0;
};

// An inclusive range of steps, empty by default.
struct StepRange {
  long first = 0, last = -1;

  [[nodiscard]] bool empty() const { return last < first; }
  [[nodiscard]] bool contains(long step) const { return first <= step && step <= last; }
};

struct RunOptions {
  static constexpr long never = std::numeric_limits<long>::max();

  long steps = 1000;
  bool endless = false;        // continue past `steps` until all ranks are out of data
  long log_every = 0;          // steps between log records; 0: about 100 records; never: only the final one
  long eval_every = 1;         // log records between evaluations of the averaged model; 0: only the final one
  bool eval_replicas = false;  // each node evaluates its own model instead, on its share of the data
  std::optional<StopTarget> until = {};
  std::filesystem::path output_dir = {};  // for checkpoints and the final model; empty: write neither
  long save_every = 0;                    // steps between checkpoints; 0: only when the run is stopped
  int keep_checkpoints = 2;               // number of checkpoints to keep
  std::filesystem::path resume = {};      // a checkpoint or run directory; empty: start from scratch
  std::filesystem::path init = {};        // initial model as safetensors; empty: random initialization
  double epochs = 0;                      // overrides `steps` if positive
  StepRange trace = {};                   // steps to record in a trace file

  // Returns the effective number of steps between log records.
  [[nodiscard]] long effective_log_every() const {
    return log_every > 0 ? log_every : std::max(1L, steps / 100);
  }
};

// Asks all nodes to stop after the same step. Safe to raise from a signal handler.
class StopFlag {
 public:
  void raise() { raised_.store(true, std::memory_order_relaxed); }
  [[nodiscard]] bool raised() const { return raised_.load(std::memory_order_relaxed); }

 private:
  std::atomic<bool> raised_{false};
};

// The model and the data of a run.
struct ModelInfo {
  TaskTraits traits;
  ModelBuffers buffers;
  long batch_size = 0;       // examples or tokens; 0: unknown
  long steps_per_epoch = 0;  // 0: no epochs
  bool has_accuracy = false;
};

struct RunConfig {
  // Throws RuntimeError if the method cannot train the model on the backend. Both references must outlive
  // this.
  RunConfig(const MethodConfig& run_method, Backend& backend, ModelInfo model_info);

  // Sets the options. Throws RuntimeError for invalid ones, and adds warnings to `info` for dubious ones.
  void set_options(const RunOptions& requested);
  // Collective: connects the processes. Throws RuntimeError if their configurations differ.
  void rendezvous() const;
  [[nodiscard]] Horizon horizon() const { return {options.steps, model.steps_per_epoch, backend.nodes()}; }

  const MethodConfig& method;
  Backend& backend;
  ModelInfo model;
  std::shared_ptr<const Graph> graph;  // connects the groups; shared by all nodes
  RunInfo info;
  RunOptions options;
  ModelStorage* storage = nullptr;          // set if a training script owns the model
  std::vector<ConfigEntry> config_entries;  // further settings that must be equal on all processes
};

}  // namespace tacit
