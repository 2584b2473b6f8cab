// What a node is given: once, at every step, and where another program keeps the model.
#pragma once

#include <functional>
#include <span>

#include "base/archive.h"
#include "method/method.h"
#include "world/engine.h"

namespace tacit {

// What one local batch gave.
struct Batch {
  long step = 0;
  double loss = 0;
  bool drained = false;   // no data left: there was no batch
  double computed_s = 0;  // the time it took
};

enum class Role : unsigned char {
  parameters,
  gradient,
  state,       // of the program's optimizer: momentum and the like, a vector each
  statistics,  // running means, then as many running variances
};

enum class UpdateCheck : unsigned char { not_checked, accepted, rejected };

// Where a model lives that another program trains. It comes into its node's memory for a round and goes back
// after it; between rounds it is the program's alone.
class ModelStorage {
 public:
  virtual ~ModelStorage() = default;
  // Receives each new engine before any transfer through its buffers.
  virtual void connect(Engine& engine) = 0;
  // Gives a method that was made anew what of it is the program's.
  virtual void adapt(Method& /*method*/) {}
  // So many parameters, where they lie behind each other in memory of the engine's kind, so that rounds work
  // on them in place; else nothing.
  virtual Buffer place(std::size_t /*size*/) { return {}; }
  virtual void fetch(Role role, std::size_t number, Buffer to) = 0;
  // Of the gradient only the numbers from `first` on; all of it, where none leave early.
  virtual void fetch_gradient(std::size_t /*first*/, Buffer to) { fetch(Role::gradient, 0, to); }
  virtual void put(Role role, std::size_t number, Buffer from) = 0;
  // Where only a shard of the model lives here, and the others have nodes of their own: numbers become the
  // sums over all shards, which then decide alike.
  virtual void add_over_shards(std::span<double> /*numbers*/) {}
  // Whether all nodes' gradients were finite, in a step in which they were sent to everybody.
  virtual void hear(bool /*finite*/) {}

  // Returns the format in which the program stores a parameter tensor.
  [[nodiscard]] virtual Number format(std::size_t /*tensor*/) const { return Number::float32; }
  // Reports the model that the program trains on from here, after a round or a load.
  virtual void synchronized(Buffer /*model*/) {}
  // Checks the model before a round sends it, on all ranks in the same steps. A rejected model has been reset
  // to the one last passed to `synchronized`.
  virtual UpdateCheck check_update(Buffer /*model*/) { return UpdateCheck::not_checked; }
  // Returns whether the program averages gradients before its steps, so that a step exchanges only votes.
  [[nodiscard]] virtual bool averages_gradients() const { return false; }
  // Ends those averages for the current step. Returns false if the step must be skipped.
  virtual bool commit_gradients() { return true; }
  // Reports the end of the run, with this rank's weight in an average of the final models.
  virtual void finish(double /*weight*/) {}
};

// What all nodes of a run have in common; it outlives them.
struct NodeSettings {
  const Method& method;
  const Graph& graph;  // spans the groups
  const Layout& layout;
  Horizon horizon;
  ModelStorage* storage = nullptr;  // where another program trains the model
  long samples = 1;                 // of a batch here: machines may differ
};

}  // namespace tacit
