// The inputs of a node: its settings, the result of each batch, and the storage of an externally trained
// model.
#pragma once

#include <functional>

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
  double reserved_link = 0;  // the fraction that other traffic needs
};

enum class Role : unsigned char {
  parameters,
  gradient,
  state,       // of the training script's optimizer, such as momentum; one vector each
  statistics,  // running means, followed by the running variances
};

// A list of the training script's tensors, which nodes see as one flat float32 vector.
struct TensorList {
  TensorList(Role list_role, std::size_t list_index = 0)  // NOLINT(google-explicit-constructor)
      : role(list_role), index(list_index) {}

  Role role;
  std::size_t index;  // of Role::state
};

// The size of a node's update since the last round.
struct UpdateNorm {
  double squared;
  std::function<double()> model_squared;  // of the model before the update; it costs a pass
};

// Gives a node access to a model that a training script owns.
class ModelStorage {
 public:
  virtual ~ModelStorage() = default;
  // Copy the elements from `first` on to and from a buffer of the engine.
  virtual void fetch(TensorList tensors, std::size_t first, Buffer to) = 0;
  virtual void put(TensorList tensors, std::size_t first, Buffer from) = 0;
  // Returns a range of the parameters as a buffer of the engine if that needs no copy, else an empty buffer.
  virtual Buffer view(std::size_t /*first*/, std::size_t /*count*/) { return {}; }
  // Returns whether the tensors are in host memory, and need no callbacks. If so, up to threads() threads may
  // access different ranges of the parameters concurrently.
  [[nodiscard]] virtual bool is_direct() const { return true; }
  [[nodiscard]] virtual int threads() const { return 1; }
  // Waits for the work that the script has queued on a device.
  virtual void synchronize() {}
  // Returns whether the storage holds the state of lookahead rounds; see tacit_compute.run_pass.
  [[nodiscard]] virtual bool runs_passes() const { return false; }
  virtual void run_pass(tacit_pass& /*pass*/) {}
  // Implements tacit_compute.checksum, if the storage has it.
  virtual std::optional<std::uint64_t> shared_checksum(Chunk /*range*/) { return std::nullopt; }
  // Returns whether the storage has tacit_compute.run_operation, and whether it has the setting
  // `dense_in_storage`.
  [[nodiscard]] virtual bool runs_operations() const { return false; }
  [[nodiscard]] virtual bool transfers_vectors() const { return false; }
  virtual void run_operation(tacit_operation& /*operation*/) {}
  // Reports whether the gradients of all nodes were finite, after a gradient all-reduce over all nodes.
  virtual void report_gradients_finite(bool /*finite*/) {}

  // Returns the format in which the training script stores a parameter tensor.
  [[nodiscard]] virtual DType format(std::size_t /*tensor*/) const { return DType::float32; }
  [[nodiscard]] bool has_16_bit_tensors(const Layout& layout) const {
    for (std::size_t tensor = 0; tensor < layout.tensors.size(); ++tensor) {
      if (format(tensor) != DType::float32) return true;
    }
    return false;
  }
  // Returns whether the next two functions are in use.
  [[nodiscard]] virtual bool checks_updates() const { return false; }
  // Returns whether a round may send an update. All ranks call it in the same steps. The node undoes a
  // rejected update.
  virtual bool accepts_update(const UpdateNorm& /*norm*/) { return true; }
  // Returns whether an update would be accepted without a comparison with the other ranks.
  virtual bool is_ordinary_update(const UpdateNorm& /*norm*/) { return true; }
  // Reports the end of the run, with this rank's weight in an average of the final models.
  virtual void finish(double /*weight*/) {}
};

// The settings of a node. The referenced objects must outlive it.
struct NodeSettings {
  const MethodConfig& method;
  const Graph& graph;  // connects the groups
  const Layout& layout;
  Horizon horizon;
  ModelStorage* storage = nullptr;  // set if a training script owns the model
  long batch_size = 1;              // may differ between nodes
};

}  // namespace tacit
