#include "kernels/elias_fano.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_SSE4 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/elias_fano.cpp"
#include <hwy/foreach_target.h>

#include "kernels/loops-inl.h"

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

// Writes the number of zeros before each set bit of a part of the bitmap, and returns the number of set bits.
// `first` set bits precede that part.
HWY_INLINE std::size_t decode_high_bits(const EliasFano& code, std::span<const std::byte> part,
                                        std::size_t first, std::uint32_t* out) {
  static constexpr auto zeros_within_byte = [] {
    std::array<std::array<std::uint8_t, 8>, 256> table{};
    for (unsigned byte = 0; byte < table.size(); ++byte) {
      for (unsigned rest = byte, i = 0; rest != 0; rest &= rest - 1, ++i)
        table[byte][i] = static_cast<std::uint8_t>(std::countr_zero(rest) - i);
    }
    return table;
  }();
  const hn::CappedTag<std::uint32_t, 8> d;
  const hn::Rebind<std::uint8_t, decltype(d)> narrow;
  const std::size_t start = code.capacity * code.low_bits;
  const auto offset = static_cast<std::size_t>(part.data() - code.bytes.data());
  unsigned mask = offset == start / 8 ? 0xffU << start % 8 : 0xffU;  // the first byte may begin with a field
  std::size_t position = 8 * offset - start - first, count = 0;
  for (const std::byte next : part) {
    const unsigned byte = std::to_integer<unsigned>(next) & mask;
    const auto zeros = hn::Set(d, static_cast<std::uint32_t>(position - count));
    for (std::size_t i = 0; i < 8; i += hn::Lanes(d)) {
      const auto within = hn::PromoteTo(d, hn::LoadU(narrow, zeros_within_byte[byte].data() + i));
      hn::StoreU(hn::Add(zeros, within), d, out + count + i);
    }
    count += hwy::PopCount(byte);
    position += 8;
    mask = 0xff;
  }
  return count;
}

// Appends its field to each integer. One load covers a vector's fields, each of which spans up to two lanes.
HWY_INLINE void append_low_bits(const EliasFano& code, std::size_t first, std::span<std::uint32_t> integers) {
  const hn::CappedTag<std::uint32_t, 16> d;
  constexpr std::size_t lanes = hn::MaxLanes(d);
  const auto [bytes, capacity, width] = code;
  const auto offsets = hn::Mul(hn::Iota(d, 0), hn::Set(d, width));
  const auto one = hn::Set(d, 1), last_bit = hn::Set(d, 31), last_lane = hn::Set(d, lanes - 1);
  for (std::size_t i = 0; i < integers.size() && first + i < capacity; i += lanes) {
    const std::size_t bit = (first + i) * width;
    const std::span<const std::byte> rest = bytes.subspan(bit / 8);
    std::uint32_t words[lanes] = {};
    rest.size() >= sizeof words ? std::memcpy(words, rest.data(), sizeof words)
                                : std::memcpy(words, rest.data(), rest.size());
    const auto starts = hn::Add(offsets, hn::Set(d, bit % 8));
    const auto lane = hn::ShiftRight<5>(starts), shift = hn::And(starts, last_bit);
    const auto word_at = [&](auto index) HWY_ATTR {
      return hn::TableLookupLanes(hn::LoadU(d, words), hn::IndicesFromVec(d, index));
    };
    const auto next_word = hn::ShiftLeft<1>(word_at(hn::Min(hn::Add(lane, one), last_lane)));
    const auto field = hn::Or(hn::Shr(word_at(lane), shift), hn::Shl(next_word, hn::Sub(last_bit, shift)));
    const auto high = hn::ShiftLeftSame(hn::LoadU(d, integers.data() + i), width);
    hn::StoreU(hn::OrAnd(high, field, hn::Set(d, (1U << width) - 1)), d, integers.data() + i);
  }
}

std::size_t DecodeEliasFano(const EliasFano& code, std::span<const std::byte> part, std::size_t first,
                            std::uint32_t* out) {
  const std::size_t count = decode_high_bits(code, part, first, out);
  append_low_bits(code, first, {out, count});
  return count;
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(DecodeEliasFano);

std::span<const std::uint32_t> EliasFanoDecoder::next() {
  const auto part = code_.bytes.subspan(byte_, std::min(block_bytes, code_.bytes.size() - byte_));
  const std::size_t count = HWY_DYNAMIC_DISPATCH(DecodeEliasFano)(code_, part, count_, block_.data());
  byte_ += part.size();
  count_ += count;
  return {block_.data(), count};
}

}  // namespace tacit::kernels
#endif
