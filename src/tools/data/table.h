// Dense storage for datasets.
#pragma once

#include <string_view>

#include "data/memory.h"

namespace tacit::data {

// A row-major float matrix in huge pages. Each row is aligned to a cache line and padded with zeros.
class AlignedMatrix {
 public:
  AlignedMatrix() = default;
  AlignedMatrix(std::size_t rows, std::size_t cols);

  [[nodiscard]] float* row(std::size_t i) { return values() + i * stride_; }
  [[nodiscard]] const float* row(std::size_t i) const { return values() + i * stride_; }
  [[nodiscard]] std::size_t rows() const { return rows_; }
  [[nodiscard]] std::size_t cols() const { return cols_; }
  // Returns the distance between rows in floats, a multiple of 16.
  [[nodiscard]] std::size_t stride() const { return stride_; }
  // Returns the memory needed for a table of the given size.
  [[nodiscard]] static double bytes(double rows, std::size_t cols);

 private:
  [[nodiscard]] float* values() const { return reinterpret_cast<float*>(memory_.get()); }

  std::size_t rows_ = 0, cols_ = 0, stride_ = 0;
  Memory memory_;
};

// Throws RuntimeError if `bytes` exceeds three quarters of physical memory. The message names the `purpose`
// and gives `advice` on reducing it.
void require_memory(double bytes, std::string_view purpose, std::string_view advice);

}  // namespace tacit::data
