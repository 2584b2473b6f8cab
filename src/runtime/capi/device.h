// Adapters from the callbacks of tacit/device.h to the library's interfaces.
#pragma once

#include <algorithm>
#include <cstring>

#include "kernels/ops.h"
#include "tacit/device.h"

namespace tacit {

// Copies a struct that the caller may have compiled against another version of the header. Missing fields
// become null, and unknown ones are ignored.
template <class Struct>
Struct copy_versioned(const Struct& source) {
  Struct result{};
  std::memcpy(&result, &source, std::min(source.struct_size, sizeof(Struct)));
  return result;
}

inline tacit_dtype to_c_dtype(DType dtype) {
  if (dtype == DType::float32) return TACIT_FLOAT32;
  return dtype == DType::fp16 ? TACIT_FLOAT16 : TACIT_BFLOAT16;
}

inline tacit_buffer to_c_buffer(Buffer buffer) {
  return {buffer.data, buffer.size};
}

// Ops on the caller's device. Operations without a callback run on host copies.
class CallbackDevice final : public Ops {
 public:
  // Throws Error if a required callback is null.
  explicit CallbackDevice(const tacit_device& device);

  [[nodiscard]] std::shared_ptr<std::byte> allocate(std::size_t bytes) const override;
  [[nodiscard]] Vec host(Buffer /*buffer*/) const override { return {}; }
  void read(Buffer from, Vec to) const override;
  void write(ConstVec from, Buffer to) const override;
  void copy(Buffer from, Buffer to) const override;
  void fill(Buffer out, float value) const override;
  void round(Buffer x, DType dtype) const override;
  void combine(Buffer out, std::span<const Term> terms) const override;
  void mean(std::span<const Buffer> inputs, std::span<const Buffer> outputs) const override;
  [[nodiscard]] double dot(Buffer a, Buffer b) const override;
  [[nodiscard]] double squared_distance(Buffer a, Buffer b) const override;
  [[nodiscard]] bool all_finite(Buffer a) const override;
  void second_moment(Buffer v, Buffer g, float decay) const override;
  void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const override;
  [[nodiscard]] bool encode_sparse(const SparseChunks& chunks, Buffer values) const override;
  [[nodiscard]] bool decode_sparse(const SparseChunks& chunks, float weight, Buffer sum) const override;

 private:
  const tacit_device device_;
};

}  // namespace tacit
