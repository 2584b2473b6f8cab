#include "codec/sparse.h"

#include <algorithm>
#include <numbers>

namespace tacit::codec {

std::size_t share_of(double density, std::size_t size) {
  const auto share = static_cast<std::size_t>(density * static_cast<double>(size));
  return std::min(size, std::max<std::size_t>(1, share));
}

double normal_bound(double density) {
  double low = 0, high = 40;
  for (;;) {
    const double middle = (low + high) / 2;
    if (middle == low || middle == high) return middle;
    (std::erfc(middle / std::numbers::sqrt2) > density ? low : high) = middle;
  }
}

// 2 (z phi(z) + Q(z)), where z is the threshold.
double length_of_largest(double density) {
  const double z = normal_bound(density);
  return density + 2 * z * std::exp(-z * z / 2) / std::sqrt(2 * std::numbers::pi);
}

void check_places(std::string_view codec, const Layout& layout) {
  constexpr std::size_t most = std::numeric_limits<std::uint32_t>::max();
  if (layout.size() <= most) return;
  fail("{}: supports at most {} model elements, got {}; use a codec without indices, such as qsgd", codec,
       most, layout.size());
}

void clear(const kernels::Picks& picks, Vec memory) {
  if (memory.empty()) return;
  for (std::size_t i = 0; i < picks.count; ++i) memory[picks.places[i]] = 0;
}

void keep_largest(kernels::Picks& picks, kernels::Rank rank, Vec memory) {
  std::size_t kept = 0;
  for (std::size_t i = 0; i < picks.count; ++i) {  // branchless, because the outcome is unpredictable
    const float value = picks.values[i];
    const std::uint32_t place = picks.places[i];
    const kernels::Magnitude size = kernels::magnitude(value);
    const bool tie = (size == rank.magnitude) & (rank.ties > 0);
    const bool keep = (size > rank.magnitude) | tie;
    rank.ties -= static_cast<std::size_t>(tie);
    if (!memory.empty()) memory[place] = keep ? 0 : value;
    picks.values[kept] = value;
    picks.places[kept] = place;
    kept += static_cast<std::size_t>(keep);
  }
  picks.count = kept;
}

void write_entries(const kernels::Picks& picks, std::byte* out) {
  if (picks.count == 0) return;
  std::memcpy(out, picks.places.data(), picks.count * sizeof(std::uint32_t));
  std::memcpy(out + picks.count * sizeof(std::uint32_t), picks.values.data(), picks.count * sizeof(float));
}

void add_entries(std::string_view codec, ByteView entries, float weight, Vec sum) {
  const std::size_t count = entries.size() / bytes_of_entry;
  const auto place_of = [&](std::size_t i) {
    return number_at<std::uint32_t>(entries, i * sizeof(std::uint32_t));
  };
  std::size_t least = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const std::size_t place = place_of(i);
    if (place < least || place >= sum.size()) {
      fail("{}: the index of entry {} must be at least {} and less than {}, got {}", codec, i, least,
           sum.size(), place);
    }
    least = place + 1;
  }
  const ByteView values = entries.subspan(count * sizeof(std::uint32_t));
  for (std::size_t i = 0; i < count; ++i) {
    sum[place_of(i)] += weight * number_at<float>(values, i * sizeof(float));
  }
}

}  // namespace tacit::codec
