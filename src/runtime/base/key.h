// Counter-based random numbers. A value is a pure function of its key, so it is the same across threads,
// backends and restarts.
#pragma once

#include <cmath>
#include <cstdint>
#include <numbers>

namespace tacit {

// Identifies a random stream. Results depend on these values: append, never renumber.
enum class Purpose : std::uint64_t {
  data = 1,
  batch = 2,
  start = 3,
  topology = 4,
  straggler = 5,
  noise = 6,
  partition = 7,
  codec = 8,
  augment = 9,
  dropout = 10,
  membership = 11,
};

// A position in a tree of random streams. Key{seed}.at(node).at(step).at(Purpose::batch).uniform(i) is the
// i-th sample of that stream.
class Key {
 public:
  // The seed is mixed once more than a coordinate; otherwise Key(a).at(b) would equal Key(b).at(a).
  explicit constexpr Key(std::uint64_t seed) : state_(mix(mix(seed + gamma))) {}

  [[nodiscard]] constexpr Key at(std::uint64_t coordinate) const {
    return Key(Raw{}, mix(state_ ^ mix(coordinate + gamma)));
  }
  [[nodiscard]] constexpr Key at(Purpose purpose) const { return at(static_cast<std::uint64_t>(purpose)); }

  [[nodiscard]] constexpr std::uint64_t bits(std::uint64_t i = 0) const { return mix(state_ + i * gamma); }

  // Returns 16 random bits. Four consecutive samples share one `bits` value.
  [[nodiscard]] constexpr std::uint32_t bits16(std::uint64_t i) const {
    return static_cast<std::uint32_t>(bits(i / 4) >> (16 * (i % 4))) & 0xffffU;
  }

  // Returns a uniform sample in [0, 1) with 53 random bits.
  [[nodiscard]] constexpr double uniform(std::uint64_t i = 0) const {
    return static_cast<double>(bits(i) >> 11) * 0x1p-53;
  }

  // Returns a uniform integer in [0, count). The bias is less than count / 2^64.
  [[nodiscard]] constexpr std::uint64_t below(std::uint64_t count, std::uint64_t i = 0) const {
    return static_cast<std::uint64_t>((static_cast<Uint128>(bits(i)) * count) >> 64);
  }

  // Returns a standard normal sample (Box-Muller) from uniform samples 2i and 2i + 1.
  [[nodiscard]] double normal(std::uint64_t i = 0) const {
    const double radius = std::sqrt(-2.0 * std::log1p(-uniform(2 * i)));
    return radius * std::cos(2.0 * std::numbers::pi * uniform(2 * i + 1));
  }

  friend constexpr bool operator==(const Key&, const Key&) = default;

  // Exposed for vectorized generators: bits(i) is mix(state() + i * gamma).
  [[nodiscard]] constexpr std::uint64_t state() const { return state_; }
  [[nodiscard]] static constexpr Key from_state(std::uint64_t state) { return {Raw{}, state}; }
  static constexpr std::uint64_t gamma = 0x9E3779B97F4A7C15ULL;
  static constexpr std::uint64_t multiplier1 = 0xBF58476D1CE4E5B9ULL;
  static constexpr std::uint64_t multiplier2 = 0x94D049BB133111EBULL;

 private:
  __extension__ using Uint128 = unsigned __int128;
  struct Raw {};
  constexpr Key(Raw, std::uint64_t state) : state_(state) {}

  // The SplitMix64 finalizer (Steele, Lea, Flood 2014).
  static constexpr std::uint64_t mix(std::uint64_t z) {
    z = (z ^ (z >> 30)) * multiplier1;
    z = (z ^ (z >> 27)) * multiplier2;
    return z ^ (z >> 31);
  }

  std::uint64_t state_;
};

}  // namespace tacit
