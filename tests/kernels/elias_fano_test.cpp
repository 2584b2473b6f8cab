#include "kernels/elias_fano.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <iterator>
#include <random>

#include "every_target.h"

namespace tacit::elias_fano_test {
namespace {

using Integers = std::vector<std::uint32_t>;

// Encodes bit by bit, into as few bytes as possible, so that a sanitizer detects any read beyond them.
std::vector<std::byte> encode(const Integers& integers, std::size_t capacity, int low_bits) {
  const std::size_t start = capacity * low_bits;
  const std::size_t bitmap_bits = integers.empty() ? 1 : integers.size() + (integers.back() >> low_bits);
  std::vector<std::byte> bytes((start + bitmap_bits + 7) / 8);
  const auto set = [&](std::size_t bit) { bytes[bit / 8] |= std::byte(1U << bit % 8); };
  for (std::size_t i = 0; i < integers.size(); ++i) {
    for (int bit = 0; bit < low_bits; ++bit) {
      if ((integers[i] >> bit & 1) != 0) set(i * low_bits + bit);
    }
    set(start + i + (integers[i] >> low_bits));
  }
  return bytes;
}

Integers decode(const kernels::EliasFano& code) {
  Integers integers;
  for (kernels::EliasFanoDecoder decoder(code); !decoder.is_done();)
    std::ranges::copy(decoder.next(), std::back_inserter(integers));
  return integers;
}

TEST(EliasFano, DecodesEveryWidthOnEveryTarget) {
  test::on_every_target([] {
    std::mt19937 random;
    for (int low_bits = 0; low_bits <= 24; ++low_bits) {
      for (const std::size_t count : {0, 1, 7, 8, 16, 17, 100, 1000}) {
        Integers integers(count);
        for (std::uint32_t& integer : integers) integer = random() % (std::uint64_t{2} * count << low_bits);
        std::ranges::sort(integers);
        for (const std::size_t capacity : {count, count + 3}) {
          const std::vector<std::byte> bytes = encode(integers, capacity, low_bits);
          ASSERT_EQ(decode({bytes, capacity, low_bits}), integers) << low_bits << " bits, " << capacity;
        }
      }
    }
  });
}

TEST(EliasFano, CountsSetBitsBeyondCapacity) {
  test::on_every_target([] {
    const std::vector<std::byte> bytes(300, std::byte{0xff});
    EXPECT_EQ(decode({bytes, 3, 7}).size(), 2400U - 21);
  });
}

}  // namespace
}  // namespace tacit::elias_fano_test
