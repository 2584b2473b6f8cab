// What a node remembers of a round between opening and closing it.
#pragma once

#include <array>
#include <cmath>

#include "codec/codec.h"
#include "world/engine.h"

namespace tacit {

enum class RoundKind : unsigned char { none, gradients, gossip, average, agreement };
inline constexpr std::size_t most_scalars = 8;

// One open round: what was posted in which phase.
struct Round {
  RoundKind kind = RoundKind::none;
  Request request, tracking, momentum;
  long phase = -1;
  std::size_t snapshot = 0;
  std::size_t fragment = 0;          // of an average
  double weight = 1;                 // of this node in it
  double mass = 1, mass_agreed = 1;  // at the time of sending; what the round makes of it
  bool exact = false;                // an average that bypasses the codec
  bool collected = false;            // a flight: its messages are in, not yet applied
  std::array<double, most_scalars> scalars{}, sent_scalars{};  // what comes of them; as they left

  [[nodiscard]] bool open() const { return kind != RoundKind::none; }
  [[nodiscard]] bool fresh(long now) const { return open() && phase == now; }
};

// Four bits that every round carries. Summed as two doubles, they are 16 bytes and exact for up to 2^26
// nodes.
struct Votes {
  double stop = 0;
  double silent = 0;  // weighs nothing in this average
  double drained = 0, not_finite = 0;

  static constexpr double base = 0x1p26;
  static constexpr int scalars = 2;

  [[nodiscard]] std::array<double, scalars> pack() const {
    return {stop + base * silent, drained + base * not_finite};
  }
  static Votes unpack(double first, double second) {
    const double silents = std::floor(first / base);
    const double not_finites = std::floor(second / base);
    return {first - base * silents, silents, second - base * not_finites, not_finites};
  }
};

// Where codecs draw from: keys of their own for every step, channel and node.
inline StepKeys coder_keys(long seed, int rank, long step, Channel channel) {
  constexpr std::uint64_t everyone = ~std::uint64_t{0};
  const auto key = [&](std::uint64_t node) {
    return Key(static_cast<std::uint64_t>(seed))
        .at(node)
        .at(static_cast<std::uint64_t>(step))
        .at(Purpose::codec)
        .at(static_cast<std::uint64_t>(channel));
  };
  return {step, key(static_cast<std::uint64_t>(rank)), key(everyone)};
}

}  // namespace tacit
