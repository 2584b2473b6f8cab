// Sample ordering. Shuffles are stateless functions, so they give the same order on every thread and after a
// restart.
#pragma once

#include <algorithm>
#include <bit>
#include <cassert>
#include <cstddef>
#include <cstdint>

#include "base/key.h"

namespace tacit::data {

// Returns the image of `position` under a random permutation of 0..count-1 chosen by `key`. Uses an
// eight-round Feistel network over the next power of two, with cycle walking for values out of range.
inline std::uint64_t shuffled(Key key, std::uint64_t count, std::uint64_t position) {
  assert(position < count);
  const int bits = count > 1 ? std::bit_width(count - 1) : 1;
  const int low_bits = bits / 2;
  const int high_bits = bits - low_bits;
  const std::uint64_t low_mask = (1ULL << low_bits) - 1;
  const std::uint64_t high_mask = (1ULL << high_bits) - 1;
  std::uint64_t at = position;
  do {
    std::uint64_t high = at >> low_bits;
    std::uint64_t low = at & low_mask;
    for (std::uint64_t round = 0; round < 8; round += 2) {
      high ^= key.bits(2 * low + (round << 40)) & high_mask;
      low ^= key.bits(2 * high + 1 + (round << 40)) & low_mask;
    }
    at = high << low_bits | low;
  } while (at >= count);
  return at;
}

// Returns the sample at `position` in an endless sequence of epochs, each a new permutation of all `count`
// samples. A batch may span two epochs, so no sample is dropped.
inline std::uint64_t epoch_sample(Key key, std::uint64_t count, std::uint64_t position) {
  return shuffled(key.at(position / count), count, position % count);
}

// Returns how many of `count` items `node` gets when they are assigned round-robin.
inline long shard_size(long count, int nodes, int node) {
  return count / nodes + (node < count % nodes ? 1 : 0);
}

// The samples part, part + parts, part + 2 * parts, ... below `count`.
struct StridedRange {
  std::size_t count;
  int part, parts;
};

// Calls body(first, size) for batches of up to `max_size` samples.
template <class Body>
void for_each_batch(const StridedRange& samples, std::size_t max_size, Body body) {
  const std::size_t step = samples.parts;
  for (std::size_t first = samples.part; first < samples.count; first += max_size * step) {
    body(first, std::min(max_size, (samples.count - first + step - 1) / step));
  }
}

}  // namespace tacit::data
