#include "kernels/elias_fano.h"

#include <gtest/gtest.h>

#include <algorithm>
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

TEST(EliasFano, DecodesEveryWidthOnEveryTarget) {
  test::on_every_target([] {
    std::mt19937 random;
    Integers storage;
    for (int low_bits = 0; low_bits <= 24; ++low_bits) {
      for (const std::size_t count : {0, 1, 7, 8, 16, 17, 100}) {
        Integers integers(count);
        for (std::uint32_t& integer : integers) integer = random() % (2 * count << low_bits);
        std::ranges::sort(integers);
        for (const std::size_t capacity : {count, count + 3}) {
          const std::vector<std::byte> bytes = encode(integers, capacity, low_bits);
          const auto decoded = kernels::decode({bytes, capacity, low_bits}, storage);
          ASSERT_EQ(Integers(decoded.begin(), decoded.end()), integers) << low_bits << " bits, " << capacity;
        }
      }
    }
  });
}

TEST(EliasFano, CountsSetBitsBeyondCapacity) {
  test::on_every_target([] {
    const std::vector<std::byte> bytes(100, std::byte{0xff});
    Integers storage;
    EXPECT_EQ(kernels::decode({bytes, 3, 7}, storage).size(), 800U - 21);
  });
}

}  // namespace
}  // namespace tacit::elias_fano_test
