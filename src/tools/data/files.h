// Reads dataset files, optionally gzip-compressed, and the arrays in them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "base/error.h"

namespace tacit::data {

// Returns the decompressed contents of `path`, or of `path`.gz if `path` does not exist. Throws RuntimeError,
// prefixed with `reader`.
std::string read_file(const std::string& path, std::string_view reader);

// A view of an array of little-endian integers, each `width` bytes wide.
struct IntArrayView {
  std::vector<std::size_t> shape;
  std::size_t width = 1;
  bool is_signed = false;
  std::string_view data;

  [[nodiscard]] std::size_t size() const { return data.size() / width; }
  [[nodiscard]] std::int64_t operator[](std::size_t i) const;
};

// Parse the NumPy format (C order) and MNIST's IDX format (unsigned bytes only). The result is a view of
// `bytes`. Both throw RuntimeError naming `file` if it is malformed or its size does not match its shape.
IntArrayView parse_npy(std::string_view bytes, const std::string& file);
IntArrayView parse_idx(std::string_view bytes, const std::string& file);

template <class T>
struct NdArray {
  std::vector<std::size_t> shape;
  std::vector<T> values;
};
// Reads a NumPy file whose values must be in [0, limit), a range that must fit T. Errors are prefixed with
// `reader`.
template <class T>
NdArray<T> read_npy(const std::string& file, const char* reader, std::int64_t limit) {
  const std::string bytes = read_file(file, reader);
  const IntArrayView array = parse_npy(bytes, file);
  NdArray<T> result{array.shape, std::vector<T>(array.size())};
  for (std::size_t i = 0; i < array.size(); ++i) {
    const std::int64_t value = array[i];
    if (value < 0 || value >= limit)
      fail("{}: {} contains {}, which is outside the range 0 to {}", reader, file, value, limit - 1);
    result.values[i] = static_cast<T>(value);
  }
  return result;
}

}  // namespace tacit::data
