// Presents the caller's bound tensors, of any type, as flat float32 vectors.
#pragma once

#include <algorithm>
#include <cstring>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "kernels/ops.h"
#include "method/node_settings.h"
#include "private_api/passes.h"

namespace tacit {

// Copies a struct that the caller may have compiled against another version of the header. Missing fields
// become null, and unknown ones are ignored.
template <class Struct>
Struct copy_versioned(const Struct& source) {
  Struct result{};
  std::memcpy(&result, &source, std::min(source.struct_size, sizeof(Struct)));
  return result;
}

struct BoundTensor {
  std::string name;
  void* data = nullptr;
  std::size_t rows = 1, columns = 0;
  tacit_dtype dtype = TACIT_FLOAT32;
  std::size_t offset = 0;  // in the concatenation of its list

  [[nodiscard]] std::size_t size() const { return rows * columns; }
};
using BoundTensors = std::vector<BoundTensor>;

class BoundStorage final : public ModelStorage {
 public:
  // Throws RuntimeError if the role or a type is invalid, or if the sizes differ from an earlier binding.
  void bind(int role, int index, std::span<const tacit_tensor> tensors);
  [[nodiscard]] const BoundTensors& tensors(tacit_role role) const;
  // Routes all further tensor access through `callbacks`, so that the tensors may be on a device.
  void set_callbacks(const tacit_storage& callbacks);
  void set_compute(const tacit_compute& compute) { compute_ = copy_versioned(compute); }

  void fetch(TensorList tensors, std::size_t first, Buffer to) override;
  void put(TensorList tensors, std::size_t first, Buffer from) override;
  Buffer view(std::size_t first, std::size_t count) override;
  bool is_direct() const override { return !callbacks_; }
  bool runs_passes() const override { return compute_.run_pass != nullptr; }
  void run_pass(tacit_pass& pass) override;
  bool runs_operations() const override { return compute_.run_operation != nullptr; }
  void run_operation(tacit_operation& operation) override;
  std::optional<std::uint64_t> shared_checksum(Chunk range) override;
  void synchronize() override;
  DType format(std::size_t tensor) const override;

 private:
  // Calls `body` for each tacit_role that holds elements of the range, with its tensors and part of `all`.
  template <class Body>
  void for_each_role(TensorList list, std::size_t first, Buffer all, const Body& body) const;

  std::map<std::pair<int, int>, BoundTensors> bound_;  // by role and index
  std::optional<tacit_storage> callbacks_;
  tacit_compute compute_{};
};

}  // namespace tacit
