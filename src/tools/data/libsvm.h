// Parses the LIBSVM format: each line has a label followed by index:value pairs.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace tacit::data {

struct SparseFeature {
  std::uint32_t column;
  float value;
};

// A labeled sparse matrix in compressed row format.
struct SparseRows {
  std::vector<SparseFeature> entries;
  std::vector<std::size_t> ends;  // end offset of each row in `entries`
  std::vector<float> labels;      // -1 or 1
  std::size_t cols = 0;

  [[nodiscard]] std::size_t rows() const { return labels.size(); }
  [[nodiscard]] std::span<const SparseFeature> row(std::size_t i) const {
    const std::size_t begin = i == 0 ? 0 : ends[i - 1];
    return {entries.data() + begin, ends[i] - begin};
  }
};

// Labels must be -1/1 or 0/1, and indices 1-based and increasing. '#' starts a comment. Throws RuntimeError
// naming `file` and the line for any other input.
SparseRows parse_libsvm(std::string_view text, const std::string& file);
SparseRows read_libsvm(const std::string& path);

}  // namespace tacit::data
