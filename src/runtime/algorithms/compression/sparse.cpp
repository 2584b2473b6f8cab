#include "algorithms/compression/sparse.h"

#include <algorithm>
#include <numbers>

namespace tacit::codec {

std::size_t count_for_density(double density, std::size_t size) {
  const auto count = static_cast<std::size_t>(density * static_cast<double>(size));
  return std::min(size, std::max<std::size_t>(1, count));
}

double normal_threshold(double density) {
  double low = 0, high = 40;
  for (;;) {
    const double middle = (low + high) / 2;
    if (middle == low || middle == high) return middle;
    (std::erfc(middle / std::numbers::sqrt2) > density ? low : high) = middle;
  }
}

// 2 (z phi(z) + Q(z)), where z is the threshold.
double topk_energy_fraction(double density) {
  const double z = normal_threshold(density);
  return density + 2 * z * std::exp(-z * z / 2) / std::sqrt(2 * std::numbers::pi);
}

void check_index_range(std::string_view codec, const Layout& layout) {
  constexpr std::size_t max_size = std::numeric_limits<std::uint32_t>::max();
  if (layout.size() <= max_size) return;
  fail("{}: supports at most {} model elements, got {}; use a codec without indices, such as qsgd", codec,
       max_size, layout.size());
}

void clear_selected(const kernels::Selection& selection, Vec residual) {
  if (residual.empty()) return;
  for (std::size_t i = 0; i < selection.count; ++i) residual[selection.indices[i]] = 0;
}

void keep_largest(kernels::Selection& selection, kernels::Cutoff cutoff, Vec residual) {
  std::size_t kept = 0;
  for (std::size_t i = 0; i < selection.count; ++i) {  // branchless, because the outcome is unpredictable
    const float value = selection.values[i];
    const std::uint32_t index = selection.indices[i];
    const kernels::Magnitude size = kernels::magnitude(value);
    const bool tie = (size == cutoff.magnitude) & (cutoff.ties > 0);
    const bool keep = (size > cutoff.magnitude) | tie;
    cutoff.ties -= static_cast<std::size_t>(tie);
    if (!residual.empty()) residual[index] = keep ? 0 : value;
    selection.values[kept] = value;
    selection.indices[kept] = index;
    kept += static_cast<std::size_t>(keep);
  }
  selection.count = kept;
}

void write_entries(const kernels::Selection& selection, std::byte* out) {
  if (selection.count == 0) return;
  std::memcpy(out, selection.indices.data(), selection.count * sizeof(std::uint32_t));
  std::memcpy(out + selection.count * sizeof(std::uint32_t), selection.values.data(),
              selection.count * sizeof(float));
}

void add_entries(std::string_view codec, ByteView entries, float weight, Vec sum) {
  const std::size_t count = entries.size() / entry_bytes;
  const auto index_at = [&](std::size_t i) {
    return load_value<std::uint32_t>(entries, i * sizeof(std::uint32_t));
  };
  std::size_t min_index = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const std::size_t index = index_at(i);
    if (index < min_index || index >= sum.size()) {
      fail("{}: the index of entry {} must be at least {} and less than {}, got {}", codec, i, min_index,
           sum.size(), index);
    }
    min_index = index + 1;
  }
  const ByteView values = entries.subspan(count * sizeof(std::uint32_t));
  for (std::size_t i = 0; i < count; ++i) {
    sum[index_at(i)] += weight * load_value<float>(values, i * sizeof(float));
  }
}

}  // namespace tacit::codec
