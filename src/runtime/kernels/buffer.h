// Spans, buffers and model layouts.
#pragma once

#include <algorithm>
#include <cassert>
#include <cstddef>
#include <span>
#include <string>
#include <vector>

namespace tacit {

using Vec = std::span<float>;
using ConstVec = std::span<const float>;

// A non-owning view of a float vector.
struct Buffer {
  float* data = nullptr;
  std::size_t size = 0;

  [[nodiscard]] Vec span() const { return {data, size}; }
  [[nodiscard]] Buffer slice(std::size_t offset, std::size_t count) const {
    assert(offset + count <= size);
    return {data + offset, count};
  }
};

inline Buffer buffer_of(Vec values) {
  return {values.data(), values.size()};
}

// A range of elements of the flat model.
struct Chunk {
  std::size_t offset = 0, size = 0;

  // Returns this range of a buffer, or an empty buffer if that is empty.
  [[nodiscard]] Buffer of(Buffer buffer) const {
    return buffer.size == 0 ? buffer : buffer.slice(offset, size);
  }
  [[nodiscard]] Chunk relative_to(Chunk outer) const { return {offset - outer.offset, size}; }
};

// One tensor of the model. A tensor that is not a matrix has a single row.
struct TensorInfo {
  std::string name;
  std::size_t rows = 1, cols = 0;
  std::size_t offset = 0;
  bool decay = true;                    // whether weight decay applies (false for biases and scales)
  std::vector<std::size_t> shape = {};  // the full shape, if rows and cols do not describe it
  bool is_embedding = false;            // whether rows are looked up instead of multiplied

  [[nodiscard]] std::size_t size() const { return rows * cols; }
};

// The arrangement of a model's tensors in a flat buffer. Fixed when a node is created.
struct Layout {
  std::vector<TensorInfo> tensors;
  // The ascending elements at which the sparse rounds of a script begin a new block. None is 0.
  std::vector<std::size_t> cuts = {};

  // Appends a tensor.
  void add(std::string name, std::size_t rows, std::size_t cols, bool decay = true) {
    const std::size_t offset = size();
    tensors.push_back({std::move(name), rows, cols, offset, decay});
  }
  // Returns the index of the tensor that holds an element.
  [[nodiscard]] std::size_t tensor_at(std::size_t element) const {
    const auto after = std::ranges::upper_bound(tensors, element, {}, &TensorInfo::offset);
    return static_cast<std::size_t>(after - tensors.begin()) - 1;
  }
  [[nodiscard]] std::size_t size() const {
    return tensors.empty() ? 0 : tensors.back().offset + tensors.back().size();
  }
};

}  // namespace tacit
