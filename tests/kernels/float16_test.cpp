#include "kernels/float16.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <vector>

#include "base/key.h"
#include "every_target.h"
#include "kernels/ops.h"

namespace tacit::halves_test {
namespace {

constexpr DType half_types[] = {DType::bf16, DType::fp16};

std::vector<std::byte> packed(DType dtype, const std::vector<float>& x) {
  std::vector<std::byte> bytes(2 * x.size());
  kernels::pack(dtype, x.data(), x.size(), bytes.data());
  return bytes;
}

std::vector<float> unpacked(DType dtype, const std::vector<std::byte>& bytes) {
  std::vector<float> x(bytes.size() / 2);
  kernels::unpack(dtype, bytes.data(), x.size(), x.data());
  return x;
}

std::vector<float> rounded(DType dtype, std::vector<float> x) {
  kernels::round(dtype, x.data(), x.size());
  return x;
}

// Returns all 65536 bit patterns in order.
std::vector<std::byte> every_half() {
  std::vector<std::byte> bytes;
  for (unsigned half = 0; half < 0x10000; ++half) {
    bytes.push_back(std::byte(half & 0xff));
    bytes.push_back(std::byte(half >> 8));
  }
  return bytes;
}

// Decodes a 16-bit pattern from the definition of its format.
float reference_value(DType dtype, unsigned half) {
  if (dtype == DType::bf16) return std::bit_cast<float>(half << 16);
  const double sign = half >= 0x8000 ? -1 : 1;
  const int exponent = int(half >> 10 & 0x1f), mantissa = int(half & 0x3ff);
  if (exponent == 0) return float(sign * std::ldexp(mantissa, -24));
  if (exponent < 31) return float(sign * std::ldexp(1024 + mantissa, exponent - 25));
  return mantissa > 0 ? std::numeric_limits<float>::quiet_NaN() : float(sign * INFINITY);
}

std::vector<float> random_vector(std::size_t count, double log_scale) {
  std::vector<float> x(count);
  for (std::size_t i = 0; i < count; ++i)
    x[i] = float(Key{1}.normal(i) * std::exp2(log_scale * Key{2}.normal(i)));
  return x;
}

TEST(Float16, UnpackMatchesFormatDefinition) {
  for (const DType dtype : half_types) {
    test::on_every_target([&] {
      const std::vector<float> all = unpacked(dtype, every_half());
      for (unsigned half = 0; half < 0x10000; ++half) {
        const float want = reference_value(dtype, half);
        if (std::isnan(want)) {
          ASSERT_TRUE(std::isnan(all[half])) << half;
        } else {
          ASSERT_EQ(std::bit_cast<unsigned>(all[half]), std::bit_cast<unsigned>(want)) << half;
        }
      }
    });
  }
}

TEST(Float16, FiniteValuesRoundTripBitwise) {
  for (const DType dtype : half_types) {
    test::on_every_target([&] {
      const std::vector<float> all = unpacked(dtype, every_half());
      const auto again = packed(dtype, all), want = every_half();
      for (std::size_t half = 0; half < all.size(); ++half) {
        if (!std::isfinite(all[half])) continue;
        ASSERT_EQ(std::memcmp(&again[2 * half], &want[2 * half], 2), 0) << half;
      }
    });
  }
}

TEST(Float16, RoundsToNearestEven) {
  for (const DType dtype : half_types) {
    const unsigned last = dtype == DType::bf16 ? 0x7f7f : 0x7bff;
    std::vector<float> between, want;
    for (unsigned half = 0; half < last; ++half) {
      const float low = reference_value(dtype, half), high = reference_value(dtype, half + 1);
      const float middle = float((double(low) + double(high)) / 2);
      between.insert(between.end(), {std::nextafter(middle, low), middle, std::nextafter(middle, high)});
      want.insert(want.end(), {low, half % 2 == 0 ? low : high, high});
    }
    test::on_every_target([&] {
      EXPECT_EQ(rounded(dtype, between), want);
      EXPECT_EQ(unpacked(dtype, packed(dtype, between)), want);
    });
  }
}

TEST(Float16, Fp16ClipsAndBf16OverflowsToInfinity) {
  const float huge = std::numeric_limits<float>::max();
  const std::vector<float> x{65504, 65519, 65536, 1e9f, -huge, INFINITY};
  const std::vector<float> clipped{65504, 65504, 65504, 65504, -65504, 65504};
  const std::vector<float> widened{65536, 65536, 65536, 998244352, -INFINITY, INFINITY};
  test::on_every_target([&] {
    EXPECT_EQ(rounded(DType::fp16, x), clipped);
    EXPECT_EQ(rounded(DType::bf16, x), widened);
  });
}

TEST(Float16, PreservesNan) {
  for (const DType dtype : half_types) {
    for (const unsigned bits : {0x7fc00000u, 0x7f800001u, 0xffffffffu, 0x7fffffffu}) {
      const std::vector<float> x(20, std::bit_cast<float>(bits));
      test::on_every_target([&] {
        for (const float value : rounded(dtype, x)) EXPECT_TRUE(std::isnan(value));
      });
    }
  }
}

TEST(Float16, PreservesSignOfZero) {
  for (const DType dtype : half_types) {
    for (const float value : rounded(dtype, {-0.0f, -1e-45f})) {
      EXPECT_EQ(std::bit_cast<unsigned>(value), 0x80000000u);
    }
  }
}

TEST(Float16, IsIndependentOfSimdTargetSizeAndAlignment) {
  for (const DType dtype : half_types) {
    for (const std::size_t size : {0, 1, 7, 15, 16, 17, 33, 1000}) {
      const std::vector<float> x = random_vector(size, 12);
      const auto want = packed(dtype, x);
      const auto values = unpacked(dtype, want);
      test::on_every_target([&] {
        EXPECT_EQ(rounded(dtype, x), values);
        std::vector<std::byte> odd(2 * size + 1);
        kernels::pack(dtype, x.data(), size, odd.data() + 1);
        EXPECT_TRUE(std::equal(want.begin(), want.end(), odd.begin() + 1));
        std::vector<float> back(size);
        kernels::unpack(dtype, odd.data() + 1, size, back.data());
        EXPECT_EQ(back, values);
      });
    }
  }
}

TEST(Float16, StreamingStoresGiveSameResult) {
  const std::size_t size = (std::size_t{4} << 20) + 33;
  const std::vector<float> x = random_vector(size, 12);
  std::vector<std::byte> bytes(2 * size + 64);
  std::vector<float> back(size + 3);
  for (const DType dtype : half_types) {
    const std::vector<float> want = rounded(dtype, x);
    for (const std::size_t start : {0, 1, 6}) {
      kernels::pack(dtype, x.data(), size, bytes.data() + start);
      kernels::unpack(dtype, bytes.data() + start, size, back.data() + start / 2);
      EXPECT_EQ(std::memcmp(back.data() + start / 2, want.data(), size * sizeof(float)), 0);
    }
  }
}

TEST(Float16, Float32IsUnchanged) {
  const std::vector<float> x = random_vector(5, 12);
  std::vector<std::byte> bytes(4 * x.size());
  std::vector<float> back(x.size());
  kernels::pack(DType::float32, x.data(), x.size(), bytes.data());
  kernels::unpack(DType::float32, bytes.data(), back.size(), back.data());
  EXPECT_EQ(back, x);
  EXPECT_EQ(rounded(DType::float32, x), x);
}

}  // namespace
}  // namespace tacit::halves_test
