#include "kernels/crc32c.h"

#include <array>
#include <cstring>
#include <vector>

#include "base/bytes.h"

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__ARM_FEATURE_CRC32)
#include <arm_acle.h>
#endif

namespace tacit {
namespace {

// Bit-reflected: bit 31 is the lowest power, because bytes are processed least significant bit first.
constexpr std::uint32_t polynomial = 0x82F63B78;

constexpr std::uint32_t times_x(std::uint32_t v) {
  return (v >> 1) ^ ((v & 1) != 0 ? polynomial : 0);
}

// tables[k][b] is the CRC of byte b followed by k zero bytes.
using Tables = std::array<std::array<std::uint32_t, 256>, 8>;
constexpr Tables make_tables() {
  Tables tables{};
  for (std::uint32_t b = 0; b < 256; ++b) {
    std::uint32_t v = b;
    for (auto& table : tables) {
      for (int bit = 0; bit < 8; ++bit) v = times_x(v);
      table[b] = v;
    }
  }
  return tables;
}
constexpr Tables tables = make_tables();

std::uint64_t load_u64(const std::byte* data) {
  return load_value<std::uint64_t>({data, sizeof(std::uint64_t)}, 0);
}

std::uint32_t crc_table(const std::byte* data, std::size_t size, std::uint32_t initial) {
  std::uint32_t crc = ~initial;
  for (; size >= 8; size -= 8, data += 8) {
    const std::uint64_t v = load_u64(data) ^ crc;
    crc = 0;
    for (std::size_t k = 0; k < 8; ++k) crc ^= tables[7 - k][(v >> (8 * k)) & 0xFF];
  }
  for (; size > 0; --size, ++data) {
    crc = (crc >> 8) ^ tables[0][(crc ^ std::to_integer<std::uint32_t>(*data)) & 0xFF];
  }
  return ~crc;
}

#if defined(__x86_64__)

constexpr std::uint32_t power_of_x(std::size_t n) {
  std::uint32_t v = 0x80000000;
  for (std::size_t k = 0; k < n; ++k) v = times_x(v);
  return v;
}

// Advances `crc` over `stride` zero bytes, computing crc * x^(8 stride) by carry-less multiplication. The CRC
// instruction multiplies by x^32 and bit reflection by another x, so the exponent is reduced by 33.
template <std::size_t stride>
__attribute__((target("sse4.2,pclmul"))) std::uint64_t shift_crc(std::uint64_t crc) {
  constexpr std::uint32_t factor = power_of_x(8 * stride - 33);
  const __m128i product = _mm_clmulepi64_si128(_mm_cvtsi64_si128(static_cast<long long>(crc)),
                                               _mm_cvtsi64_si128(static_cast<long long>(factor)), 0);
  return _mm_crc32_u64(0, static_cast<std::uint64_t>(_mm_cvtsi128_si64(product)));
}

// The CRC instruction has a latency of three cycles and a throughput of one, so three streams are
// interleaved.
template <std::size_t stride>
__attribute__((target("sse4.2,pclmul"))) std::uint64_t crc_interleaved(const std::byte*& data,
                                                                       std::size_t& size, std::uint64_t crc) {
  for (; size >= 3 * stride; size -= 3 * stride, data += 3 * stride) {
    std::uint64_t second = 0, third = 0;
    for (std::size_t k = 0; k < stride; k += 8) {
      crc = _mm_crc32_u64(crc, load_u64(data + k));
      second = _mm_crc32_u64(second, load_u64(data + stride + k));
      third = _mm_crc32_u64(third, load_u64(data + 2 * stride + k));
    }
    crc = shift_crc<stride>(shift_crc<stride>(crc) ^ second) ^ third;
  }
  return crc;
}

__attribute__((target("sse4.2,pclmul"))) std::uint64_t crc_words(const std::byte* data, std::size_t size,
                                                                 std::uint64_t crc) {
  crc = crc_interleaved<4096>(data, size, crc);
  crc = crc_interleaved<256>(data, size, crc);
  for (; size >= 8; size -= 8, data += 8) crc = _mm_crc32_u64(crc, load_u64(data));
  auto last = static_cast<std::uint32_t>(crc);
  for (; size > 0; --size, ++data) last = _mm_crc32_u8(last, std::to_integer<unsigned char>(*data));
  return last;
}

std::uint32_t crc_hardware(const std::byte* data, std::size_t size, std::uint32_t initial) {
  return ~static_cast<std::uint32_t>(crc_words(data, size, static_cast<std::uint32_t>(~initial)));
}

// Repeatedly multiplies sixteen 128-bit words by x^2048 and adds the next 256 bytes, which preserves the
// remainder. The halves of a word are 64 powers apart, and a reflected product is off by one power.
__attribute__((target("avx512f,vpclmulqdq"))) std::uint32_t crc_folding(const std::byte* data,
                                                                        std::size_t size,
                                                                        std::uint32_t initial) {
  if (size < 1024) return crc_hardware(data, size, initial);
  __m512i words[4];
  for (std::size_t k = 0; k < 4; ++k) words[k] = _mm512_loadu_si512(data + 64 * k);
  const __m128i start = _mm_cvtsi32_si128(static_cast<int>(~initial));
  words[0] = _mm512_xor_si512(words[0], _mm512_zextsi128_si512(start));
  data += 256, size -= 256;
  constexpr long long shift = 1LL << 32;
  constexpr long long low = shift * static_cast<std::int32_t>(power_of_x(2048 + 64 - 1));
  constexpr long long high = shift * static_cast<std::int32_t>(power_of_x(2048 - 1));
  const __m512i factor = _mm512_set_epi64(high, low, high, low, high, low, high, low);
  for (; size >= 256; size -= 256, data += 256) {
    for (std::size_t k = 0; k < 4; ++k) {
      const __m512i products = _mm512_xor_si512(_mm512_clmulepi64_epi128(words[k], factor, 0x00),
                                                _mm512_clmulepi64_epi128(words[k], factor, 0x11));
      words[k] = _mm512_xor_si512(products, _mm512_loadu_si512(data + 64 * k));
    }
  }
  std::array<std::byte, 256> rest;
  std::memcpy(rest.data(), words, rest.size());
  return ~static_cast<std::uint32_t>(crc_words(data, size, crc_words(rest.data(), rest.size(), 0)));
}

#elif defined(__ARM_FEATURE_CRC32)

std::uint32_t crc_hardware(const std::byte* data, std::size_t size, std::uint32_t initial) {
  std::uint32_t crc = ~initial;
  for (; size >= 8; size -= 8, data += 8) crc = __crc32cd(crc, load_u64(data));
  for (; size > 0; --size, ++data) crc = __crc32cb(crc, std::to_integer<std::uint8_t>(*data));
  return ~crc;
}

#endif

std::vector<Checksum> detect_implementations() {
#if defined(__x86_64__)
  const bool has_sse = __builtin_cpu_supports("sse4.2") != 0 && __builtin_cpu_supports("pclmul") != 0;
  const bool has_avx512 = __builtin_cpu_supports("avx512f") != 0 && __builtin_cpu_supports("vpclmulqdq") != 0;
  if (has_sse && has_avx512) return {crc_folding, crc_hardware, crc_table};
  if (has_sse) return {crc_hardware, crc_table};
#elif defined(__ARM_FEATURE_CRC32)
  return {crc_hardware, crc_table};
#endif
  return {crc_table};
}

}  // namespace

std::span<const Checksum> crc32c_implementations() {
  static const std::vector<Checksum> all = detect_implementations();
  return all;
}

std::uint32_t crc32c(std::span<const std::byte> bytes, std::uint32_t initial) {
  static const Checksum best = crc32c_implementations().front();
  return best(bytes.data(), bytes.size(), initial);
}

}  // namespace tacit
