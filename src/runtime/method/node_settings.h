// The inputs of a node: its settings, the result of each batch, and the storage of an externally trained
// model.
#pragma once

#include <span>

#include "backends/engine.h"
#include "base/archive.h"
#include "method/method.h"

namespace tacit {

// The result of one local forward and backward pass.
struct Batch {
  long step = 0;
  double loss = 0;
  bool out_of_data = false;  // no batch was computed
  double computed_s = 0;
};

enum class Role : unsigned char {
  parameters,
  gradient,
  state,       // of the training script's optimizer, such as momentum; one vector each
  statistics,  // running means, followed by the running variances
};

enum class UpdateCheck : unsigned char { not_checked, accepted, rejected };

// Gives a node access to a model that a training script owns. The node fetches the model for a round and
// stores it afterward; between rounds only the script uses it.
class ModelStorage {
 public:
  virtual ~ModelStorage() = default;
  // Receives each new engine before any transfer through its buffers.
  virtual void connect(Engine& engine) = 0;
  // Replaces the parts of a newly constructed method that the training script provides.
  virtual void adapt(Method& /*method*/) {}
  // Returns the parameters if they are contiguous in the engine's kind of memory, so that rounds can operate
  // on them in place. Otherwise returns an empty buffer.
  virtual Buffer contiguous_parameters(std::size_t /*size*/) { return {}; }
  virtual void fetch(Role role, std::size_t index, Buffer to) = 0;
  // Fetches the gradient from element `first` on, which is 0 unless buckets are sent early.
  virtual void fetch_gradient(std::size_t /*first*/, Buffer to) { fetch(Role::gradient, 0, to); }
  virtual void put(Role role, std::size_t index, Buffer from) = 0;
  // Sums values over all shards of a sharded model, so that the shards' nodes make the same decisions.
  virtual void sum_over_shards(std::span<double> /*numbers*/) {}
  // Reports whether the gradients of all nodes were finite, after a gradient all-reduce over all nodes.
  virtual void report_gradients_finite(bool /*finite*/) {}

  // Returns the format in which the training script stores a parameter tensor.
  [[nodiscard]] virtual DType format(std::size_t /*tensor*/) const { return DType::float32; }
  // Reports the model that the training script continues with, after a round or a load.
  virtual void synchronized(Buffer /*model*/) {}
  // Checks the model before a round sends it, on all ranks in the same steps. A rejected model has been reset
  // to the one last passed to `synchronized`.
  virtual UpdateCheck check_update(Buffer /*model*/) { return UpdateCheck::not_checked; }
  // Returns whether the training script averages gradients itself, so that a step exchanges only votes.
  [[nodiscard]] virtual bool averages_gradients() const { return false; }
  // Ends those averages for the current step. Returns false if the step must be skipped.
  virtual bool commit_gradients() { return true; }
  // Reports the end of the run, with this rank's weight in an average of the final models.
  virtual void finish(double /*weight*/) {}
};

// The settings of a node. The referenced objects must outlive it.
struct NodeSettings {
  const Method& method;
  const Graph& graph;  // connects the groups
  const Layout& layout;
  Horizon horizon;
  ModelStorage* storage = nullptr;  // set if a training script owns the model
  long batch_size = 1;              // may differ between nodes
};

}  // namespace tacit
