// A node's state as named tensors, which a training script stores with its own checkpoint library.
#pragma once

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "kernels/ops.h"
#include "session/state_file.h"

namespace tacit {

// A float32 vector, or the tensor named "metadata". That one holds all smaller entries in the format of a
// state file, and the checksums of the vectors.
struct StateTensor {
  std::string name;
  void* data;
  std::size_t bytes;
  bool on_device;  // `data` is the address of a Buffer that the host cannot access
};

struct ExportedState {
  std::vector<StateTensor> tensors;
  std::vector<std::shared_ptr<void>> memory;  // that the tensors refer to
};

// Collects the state. If `copies` is false, contiguous vectors are not copied, and the caller must add their
// owners to the result's `memory`.
ExportedState export_state(const Ops& ops, bool copies, const StateVisitor& state);
// Consecutive tensors with the same name are the pieces of one vector. Throws Error, before restoring
// anything, if a tensor is missing or does not match its checksum.
void import_state(const Ops& ops, std::span<const StateTensor> tensors, const StateVisitor& state);

}  // namespace tacit
