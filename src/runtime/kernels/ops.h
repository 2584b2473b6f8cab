// The vector operations used by nodes, optimizers and uncompressed codecs. The host implements them with
// SIMD. A device provides its own implementation, so each method is written only once.
#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <span>

#include "kernels/buffer.h"
#include "kernels/dtype.h"
#include "tacit/device.h"

namespace tacit {

struct Term {
  float weight;
  Buffer buffer;
};

// Adam's bias corrections and epsilon.
struct AdamScale {
  float first;   // 1 / (1 - beta1^t)
  float second;  // 1 / (1 - beta2^t)
  float epsilon;
};

using SparseChunks = tacit_sparse_chunks;

// The change of a model: after - before - share * residual.
struct Change {
  Buffer after, before;
  float share;
};

// All buffers passed to one call have the same size. Results are independent of the SIMD width: each product
// and sum is rounded separately in the given order, and reductions use TreeSum.
class Ops {
 public:
  virtual ~Ops() = default;

  // Allocates zeroed memory for buffers, aligned to 64 bytes.
  [[nodiscard]] virtual std::shared_ptr<std::byte> allocate(std::size_t bytes) const = 0;
  // Returns the buffer as host memory, or an empty span if the host cannot access it.
  [[nodiscard]] virtual Vec host(Buffer buffer) const = 0;
  virtual void read(Buffer from, Vec to) const = 0;
  virtual void write(ConstVec from, Buffer to) const = 0;

  virtual void copy(Buffer from, Buffer to) const = 0;
  virtual void fill(Buffer out, float value) const = 0;
  // Rounds each element to `dtype`, to nearest with ties to even. fp16 clips to +-65504.
  virtual void round(Buffer x, DType dtype) const = 0;
  // out = sum of weight * buffer. `out` may alias a term.
  virtual void combine(Buffer out, std::span<const Term> terms) const = 0;
  // Sums `inputs` in order, divides once, and stores the mean in each of `outputs`.
  virtual void mean(std::span<const Buffer> inputs, std::span<const Buffer> outputs) const = 0;

  [[nodiscard]] virtual double dot(Buffer a, Buffer b) const = 0;
  [[nodiscard]] virtual double squared_distance(Buffer a, Buffer b) const = 0;
  [[nodiscard]] virtual bool all_finite(Buffer a) const = 0;

  // v = decay * v + (1 - decay) * g * g
  virtual void second_moment(Buffer v, Buffer g, float decay) const = 0;
  // out = first * m / (sqrt(second * v) + epsilon)
  virtual void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const = 0;

  // residual = factor * change + decay * residual. Stores the change in `after` and returns its squared norm.
  virtual double accumulate_change(const Change& change, Buffer residual, float factor, float decay) const {
    const Buffer difference = change.after;
    combine(difference,
            std::array{Term{1, change.after}, Term{-1, change.before}, Term{-change.share, residual}});
    combine(residual, std::array{Term{factor, difference}, Term{decay, residual}});
    return dot(difference, difference);
  }

  // Run the `sparse` codec on a device. They return false if it cannot, and the host then works on copies.
  [[nodiscard]] virtual bool encode_sparse(const SparseChunks& /*chunks*/, Buffer /*values*/) const {
    return false;
  }
  [[nodiscard]] virtual bool decode_sparse(const SparseChunks& /*chunks*/, float /*weight*/,
                                           Buffer /*sum*/) const {
    return false;
  }
};

// Returns the SIMD implementation for host memory.
const Ops& host_ops();

// Returns the buffer as host memory, copying it to `staging` if the host cannot access it.
inline Vec on_host(const Ops& ops, Buffer buffer, std::vector<float>& staging) {
  if (const Vec view = ops.host(buffer); !view.empty()) return view;
  staging.resize(buffer.size);
  ops.read(buffer, staging);
  return staging;
}

// Copies `values`, obtained from `on_host`, back to `buffer` if that is in device memory.
inline void write_back(const Ops& ops, Vec values, Buffer buffer) {
  if (ops.host(buffer).empty()) ops.write(values, buffer);
}

}  // namespace tacit
