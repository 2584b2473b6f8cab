#include "kernels/crc32c.h"

#include <gtest/gtest.h>

#include <string_view>
#include <vector>

#include "base/key.h"

namespace tacit::crc32c_test {
namespace {

std::vector<std::byte> bytes_of(std::size_t count, int first, int step) {
  std::vector<std::byte> bytes(count);
  for (std::size_t i = 0; i < count; ++i) bytes[i] = std::byte(first + step * int(i));
  return bytes;
}

std::vector<std::byte> random_bytes(std::size_t count) {
  std::vector<std::byte> bytes(count);
  for (std::size_t i = 0; i < count; ++i) bytes[i] = std::byte(Key{1}.bits(i) & 0xFF);
  return bytes;
}

// The vectors of RFC 3720, B.4, and the standard check value.
TEST(Crc32c, MatchesPublishedVectors) {
  const auto expect_crc = [](std::span<const std::byte> bytes, std::uint32_t expected) {
    EXPECT_EQ(crc32c(bytes), expected);
    for (const Checksum implementation : crc32c_implementations())
      EXPECT_EQ(implementation(bytes.data(), bytes.size(), 0), expected);
  };
  expect_crc({}, 0);
  expect_crc(std::as_bytes(std::span(std::string_view("123456789"))), 0xE3069283);
  expect_crc(bytes_of(32, 0x00, 0), 0x8A9136AA);
  expect_crc(bytes_of(32, 0xFF, 0), 0x62A8AB43);
  expect_crc(bytes_of(32, 0, 1), 0x46DD794E);
  expect_crc(bytes_of(32, 31, -1), 0x113FDB5C);
  std::vector<std::byte> read(48);
  read[0] = std::byte{0x01}, read[1] = std::byte{0xC0}, read[16] = std::byte{0x14},
  read[22] = std::byte{0x04};
  read[27] = std::byte{0x14}, read[31] = std::byte{0x18}, read[32] = std::byte{0x28},
  read[40] = std::byte{0x02};
  expect_crc(read, 0xD9963A56);
}

TEST(Crc32c, AllImplementationsAgree) {
  const auto bytes = random_bytes(60000);
  for (const std::size_t size :
       {0, 1, 7, 8, 9, 255, 767, 768, 769, 1023, 1024, 1279, 1280, 12287, 12288, 50001}) {
    for (const std::size_t first : {0, 1, 3, 8}) {
      for (const std::uint32_t initial : {0U, 0x12345678U}) {
        const std::uint32_t reference = crc32c_implementations().back()(bytes.data() + first, size, initial);
        for (const Checksum implementation : crc32c_implementations()) {
          EXPECT_EQ(implementation(bytes.data() + first, size, initial), reference)
              << size << " bytes from " << first;
        }
      }
    }
  }
}

TEST(Crc32c, CanBeComputedIncrementally) {
  const auto bytes = random_bytes(20000);
  for (const Checksum implementation : crc32c_implementations()) {
    const std::uint32_t whole = implementation(bytes.data(), bytes.size(), 0);
    for (const std::size_t cut : {0, 1, 13, 4096, 19999, 20000}) {
      EXPECT_EQ(implementation(bytes.data() + cut, bytes.size() - cut, implementation(bytes.data(), cut, 0)),
                whole)
          << cut;
    }
  }
}

TEST(Crc32c, DetectsEverySingleBitFlip) {
  auto bytes = random_bytes(1000);
  const std::uint32_t whole = crc32c(bytes);
  for (std::size_t bit = 0; bit < 8000; ++bit) {
    const std::byte mask{static_cast<unsigned char>(1U << (bit % 8))};
    bytes[bit / 8] ^= mask;
    ASSERT_NE(crc32c(bytes), whole) << bit;
    bytes[bit / 8] ^= mask;
  }
}

}  // namespace
}  // namespace tacit::crc32c_test
