#include "bench/output_check.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>

namespace tacit::bench {
namespace {

constexpr std::size_t bucket = 512;
constexpr std::size_t bucket_bytes = sizeof(float) + bucket;
constexpr float levels = 127;

float float_at(ByteView message, std::size_t offset) {
  float value;
  std::memcpy(&value, message.data() + offset, sizeof value);
  return value;
}

std::string float_mismatch(ByteView actual, ByteView baseline) {
  for (std::size_t offset = 0; offset + sizeof(float) <= actual.size(); offset += sizeof(float)) {
    const float value = float_at(actual, offset), expected = float_at(baseline, offset);
    if (std::abs(value - expected) <= 1e-5F * std::max(1.0F, std::abs(value))) continue;
    return fmt::format("element {} is {:.8g}, but {:.8g} in the baseline", offset / sizeof(float), value,
                       expected);
  }
  return "";
}

std::string byte_mismatch(ByteView actual, ByteView baseline) {
  const auto found = std::mismatch(actual.begin(), actual.end(), baseline.begin());
  if (found.first == actual.end()) return "";
  return fmt::format("byte {} is {}, but {} in the baseline", found.first - actual.begin(),
                     std::to_integer<int>(*found.first), std::to_integer<int>(*found.second));
}

// Checks that each code is a level adjacent to its value. The mean error may be half the weight of the last
// random bit plus six standard errors.
std::string rounding_bias(std::string_view owner, ByteView message, ConstVec x, int random_bits) {
  double error = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    const std::size_t begin = i / bucket * bucket_bytes;
    const float norm = float_at(message, begin);
    const auto code = static_cast<std::int8_t>(message[begin + sizeof(float) + i % bucket]);
    const double deviation = static_cast<double>(code) - static_cast<double>(x[i]) * levels / norm;
    if (std::abs(deviation) > 1.001)
      return fmt::format("{} code {} is off by {:.3f} levels", owner, i, deviation);
    error += deviation;
  }
  const double limit = std::ldexp(0.5, -random_bits) + 3 / std::sqrt(static_cast<double>(x.size()));
  const double mean = error / static_cast<double>(x.size());
  if (std::abs(mean) <= limit) return "";
  return fmt::format("{} codes are off by {:.2g} levels on average; the limit is {:.2g}", owner, mean, limit);
}

std::string norm_mismatch(ByteView actual, ByteView baseline) {
  for (std::size_t offset = 0; offset + bucket_bytes <= actual.size(); offset += bucket_bytes) {
    const float value = float_at(actual, offset), expected = float_at(baseline, offset);
    if (std::abs(value - expected) <= 1e-5F * value) continue;
    return fmt::format("the norm of bucket {} is {:.8g}, but {:.8g} in the baseline", offset / bucket_bytes,
                       value, expected);
  }
  return "";
}

std::string level_mismatch(ByteView actual, ByteView baseline, ConstVec x) {
  std::string found = norm_mismatch(actual, baseline);
  if (found.empty()) found = rounding_bias("tacit's", actual, x, 16);
  if (found.empty()) found = rounding_bias("the baseline's", baseline, x, 8);
  return found;
}

}  // namespace

std::string find_mismatch(MatchKind kind, ByteView actual, ByteView baseline, ConstVec x) {
  if (actual.size() != baseline.size()) {
    return fmt::format("the message has {} bytes, but {} in the baseline", actual.size(), baseline.size());
  }
  switch (kind) {
    case MatchKind::bits: return byte_mismatch(actual, baseline);
    case MatchKind::floats: return float_mismatch(actual, baseline);
    case MatchKind::scale: {
      const std::string found = float_mismatch(actual.first(4), baseline.first(4));
      return found.empty() ? byte_mismatch(actual.subspan(4), baseline.subspan(4)) : found;
    }
    case MatchKind::levels: return level_mismatch(actual, baseline, x);
  }
  return "";
}

}  // namespace tacit::bench
