#include "kernels/quantize.h"

#include <algorithm>
#include <bit>
#include <cassert>
#include <cstring>

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_SSE4 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/quantize.cpp"
#include <hwy/foreach_target.h>

#include "kernels/loops-inl.h"

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

// Magnitudes are ordered like their bit patterns, with infinity and NaN last.
float MaxAbs(const float* x, std::size_t size) {
  const hn::ScalableTag<std::int32_t> d;
  const hn::RebindToFloat<decltype(d)> f;
  const std::size_t lanes = hn::Lanes(d);
  const auto abs_at = [&](std::size_t i) HWY_ATTR { return hn::BitCast(d, hn::Abs(hn::LoadU(f, x + i))); };
  auto first = hn::Zero(d);
  auto second = hn::Zero(d);
  std::size_t i = 0;
  for (; i + 2 * lanes <= size; i += 2 * lanes) {
    prefetch_ahead(x + i);
    if (2 * lanes > 16) prefetch_ahead(x + i + 16);
    first = hn::Max(first, abs_at(i));
    second = hn::Max(second, abs_at(i + lanes));
  }
  std::int32_t result = hn::GetLane(hn::MaxOfLanes(d, hn::Max(first, second)));
  for (; i < size; ++i) result = std::max(result, std::bit_cast<std::int32_t>(x[i]) & 0x7fffffff);
  return std::bit_cast<float>(result);
}

// Rounds values within +-127 to the nearest code and optionally stores the residual of v.
template <bool with_residual, class D>
HWY_INLINE void store_codes(D d, hn::Vec<D> v, hn::Vec<D> scaled, float step, std::int8_t* to,
                            float* residual) {
  constexpr float magic = 0x1.8p23F;  // floats of this size have a spacing of 1, so the low byte is the code
  const hn::RebindToUnsigned<D> ints;
  const hn::Rebind<std::uint8_t, D> narrow;
  const auto shifted = hn::Add(scaled, hn::Set(d, magic));
  const auto code = hn::TruncateTo(narrow, hn::BitCast(ints, shifted));
  hn::StoreU(code, narrow, reinterpret_cast<std::uint8_t*>(to));
  if constexpr (with_residual) {
    const auto nearest = hn::Sub(shifted, hn::Set(d, magic));
    hn::StoreU(hn::Sub(v, hn::Mul(nearest, hn::Set(d, step))), d, residual);
  }
}

template <bool with_residual>
HWY_INLINE void round_nearest_to(ConstVec x, float step, std::int8_t* codes, float* residual) {
  for_each_vector(x.size(), [=](auto d, std::size_t i) HWY_ATTR {
    const auto v = hn::LoadU(d, x.data() + i);
    const auto ratio = hn::Div(v, hn::Set(d, step));
    const auto bounded = hn::Max(hn::Min(ratio, hn::Set(d, 127.0F)), hn::Set(d, -127.0F));
    store_codes<with_residual>(d, v, bounded, step, codes + i, with_residual ? residual + i : nullptr);
  });
}

void RoundNearest(ConstVec x, float step, std::int8_t* codes, Vec residual) {
  if (residual.empty()) return round_nearest_to<false>(x, step, codes, nullptr);
  round_nearest_to<true>(x, step, codes, residual.data());
}

using Words = hn::CappedTag<std::uint64_t, 8>;

// Stores the words key.bits(first + k), a vectorized SplitMix64. Writes up to seven words past `count`.
HWY_INLINE void random_words(Key key, std::uint64_t first, std::size_t count, std::uint16_t* out) {
  const Words d;
  const auto gamma = hn::Set(d, Key::gamma);
  const auto stride = hn::Set(d, Key::gamma * hn::Lanes(d));
  auto at = hn::Add(hn::Set(d, key.state() + first * Key::gamma), hn::Mul(hn::Iota(d, 0), gamma));
  for (std::size_t k = 0; k < count; k += hn::Lanes(d)) {
    auto z = hn::Mul(hn::Xor(at, hn::ShiftRight<30>(at)), hn::Set(d, Key::multiplier1));
    z = hn::Mul(hn::Xor(z, hn::ShiftRight<27>(z)), hn::Set(d, Key::multiplier2));
    z = hn::Xor(z, hn::ShiftRight<31>(z));
    std::memcpy(out + 4 * k, &z, hn::Lanes(d) * sizeof(std::uint64_t));
    at = hn::Add(at, stride);
  }
}

// `params` is passed by value because stores to `codes` could alias a reference.
template <bool with_residual>
HWY_INLINE void round_block(ConstVec x, StochasticRounding params, const std::uint16_t* random_bits,
                            std::int8_t* codes, float* residual) {
  for_each_vector(x.size(), [=](auto d, std::size_t i) HWY_ATTR {
    const hn::RebindToSigned<decltype(d)> ints;
    const hn::Rebind<std::uint16_t, decltype(d)> half;
    const auto v = hn::LoadU(d, x.data() + i);
    const auto noise = hn::ConvertTo(d, hn::PromoteTo(ints, hn::LoadU(half, random_bits + i)));
    const auto scaled = hn::Mul(hn::Abs(v), hn::Set(d, params.inverse_step));
    const auto dithered = hn::Add(scaled, hn::Mul(noise, hn::Set(d, 0x1p-16F)));
    const auto level = hn::Floor(hn::Min(dithered, hn::Set(d, static_cast<float>(params.levels))));
    store_codes<with_residual>(d, v, hn::CopySignToAbs(level, v), params.step, codes + i,
                               with_residual ? residual + i : nullptr);
  });
}

void RoundStochastic(ConstVec x, const StochasticRounding& params, std::int8_t* codes, Vec residual) {
  static_assert(std::endian::native == std::endian::little,
                "samples are taken from the low bits of a word first");
  constexpr std::size_t block = 512;
  HWY_ALIGN std::uint16_t samples[block + 4 * (1 + hn::MaxLanes(Words()))];
  for (std::size_t begin = 0; begin < x.size(); begin += block) {
    const std::size_t count = std::min(block, x.size() - begin);
    const std::size_t first = params.first + begin;
    random_words(params.key, first / 4, (first % 4 + count + 3) / 4, samples);
    const std::uint16_t* random_bits = samples + first % 4;
    const ConstVec piece = x.subspan(begin, count);
    if (residual.empty()) {
      round_block<false>(piece, params, random_bits, codes + begin, nullptr);
    } else {
      round_block<true>(piece, params, random_bits, codes + begin, &residual[begin]);
    }
  }
}

void AddCodes(ConstCodes codes, float step, float weight, Vec out) {
  for_each_vector(codes.size(), [&](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<std::int32_t, decltype(d)> ints;
    const hn::Rebind<std::int8_t, decltype(d)> narrow;
    prefetch_ahead(&out[i]);
    const auto code = hn::ConvertTo(d, hn::PromoteTo(ints, hn::LoadU(narrow, codes.data() + i)));
    const auto decoded = hn::Mul(hn::Set(d, weight), hn::Mul(code, hn::Set(d, step)));
    hn::StoreU(hn::Add(hn::LoadU(d, &out[i]), decoded), d, &out[i]);
  });
}

int MinCode(ConstCodes codes) {
  const hn::ScalableTag<std::int8_t> d;
  const hn::CappedTag<std::int8_t, 16> few;
  HWY_ALIGN std::int8_t parts[hn::MaxLanes(hn::ScalableTag<std::int8_t>())];
  auto low = hn::Zero(d);
  std::size_t i = 0;
  for (; i + hn::Lanes(d) <= codes.size(); i += hn::Lanes(d)) {
    low = hn::Min(low, hn::LoadU(d, codes.data() + i));
  }
  hn::StoreU(low, d, parts);
  auto minimum = hn::Load(few, parts);
  for (std::size_t k = hn::Lanes(few); k < hn::Lanes(d); k += hn::Lanes(few)) {
    minimum = hn::Min(minimum, hn::Load(few, parts + k));
  }
  hn::StoreU(minimum, few, parts);
  std::int8_t result = *std::min_element(parts, parts + hn::Lanes(few));
  for (; i < codes.size(); ++i) result = std::min(result, codes[i]);
  return result;
}

// Packs two codes per byte. The caller handles an odd last code.
void PackPairs(ConstCodes codes, std::uint8_t* out) {
  for_each_vector<std::int16_t>(codes.size() / 2, [&](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<std::uint8_t, decltype(d)> narrow;
    const auto pair = hn::LoadU(d, reinterpret_cast<const std::int16_t*>(codes.data() + 2 * i));
    const auto low = hn::And(pair, hn::Set(d, 0x0f));
    const auto high = hn::And(hn::ShiftRight<4>(pair), hn::Set(d, 0xf0));
    hn::StoreU(hn::DemoteTo(narrow, hn::Or(low, high)), narrow, out + i);
  });
}

void UnpackPairs(const std::uint8_t* packed, Codes codes) {
  for_each_vector<std::int16_t>(codes.size() / 2, [&](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<std::uint8_t, decltype(d)> narrow;
    const auto byte = hn::PromoteTo(d, hn::LoadU(narrow, packed + i));
    const auto high = hn::ShiftLeft<4>(hn::And(byte, hn::Set(d, 0xf0)));
    const auto pair = hn::Or(hn::And(byte, hn::Set(d, 0x0f)), high);
    // Sign extension: 8 * 30 = 0xf0.
    const auto sign_bits = hn::Mul(hn::And(pair, hn::Set(d, 0x0808)), hn::Set(d, 30));
    hn::StoreU(hn::Or(pair, sign_bits), d, reinterpret_cast<std::int16_t*>(codes.data() + 2 * i));
  });
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(MaxAbs);
HWY_EXPORT(RoundNearest);
HWY_EXPORT(RoundStochastic);
HWY_EXPORT(AddCodes);
HWY_EXPORT(MinCode);
HWY_EXPORT(PackPairs);
HWY_EXPORT(UnpackPairs);

float max_abs(ConstVec x) {
  return HWY_DYNAMIC_DISPATCH(MaxAbs)(x.data(), x.size());
}
void round_nearest(ConstVec x, float step, Codes codes, Vec residual) {
  HWY_DYNAMIC_DISPATCH(RoundNearest)(x, step, codes.data(), residual);
}
void round_stochastic(ConstVec x, const StochasticRounding& params, Codes codes, Vec residual) {
  HWY_DYNAMIC_DISPATCH(RoundStochastic)(x, params, codes.data(), residual);
}
void add_codes(ConstCodes codes, float step, float weight, Vec out) {
  HWY_DYNAMIC_DISPATCH(AddCodes)(codes, step, weight, out);
}
int min_code(ConstCodes codes) {
  return HWY_DYNAMIC_DISPATCH(MinCode)(codes);
}

namespace {

// Eight codes occupy exactly `bits` bytes.
template <int bits>
void pack_eights(ConstCodes codes, std::byte* out) {
  const std::int8_t* from = codes.data();
  const auto pack = [&](std::size_t count) {
    std::uint64_t word = 0;
    for (std::size_t k = 0; k < count; ++k) {
      word |= (static_cast<std::uint64_t>(from[k]) & ((1U << bits) - 1)) << (k * bits);
    }
    return word;
  };
  for (std::size_t eights = codes.size() / 8; eights > 0; --eights, from += 8, out += bits) {
    const std::uint64_t word = pack(8);
    std::memcpy(out, &word, bits);
  }
  if (codes.size() % 8 == 0) return;
  const std::uint64_t last = pack(codes.size() % 8);
  std::memcpy(out, &last, packed_bytes(codes.size() % 8, bits));
}

// Sign-extends each code by shifting it to the top of the word and back.
template <int bits>
void spread(std::uint64_t word, std::size_t count, std::int8_t* to) {
  for (std::size_t k = 0; k < count; ++k) {
    const auto top = static_cast<std::int64_t>(word << (64 - bits - k * bits));
    to[k] = static_cast<std::int8_t>(top >> (64 - bits));
  }
}

// Loads eight bytes at a time while that stays in bounds. The excess bits are shifted out.
template <int bits>
void unpack_eights(const std::byte* packed, Codes codes) {
  std::int8_t* to = codes.data();
  std::size_t bytes = packed_bytes(codes.size(), bits);
  std::size_t remaining = codes.size();
  for (; bytes >= 8 && remaining >= 8; bytes -= bits, remaining -= 8, to += 8, packed += bits) {
    std::uint64_t word;
    std::memcpy(&word, packed, sizeof(word));
    spread<bits>(word, 8, to);
  }
  while (remaining > 0) {
    const std::size_t count = std::min<std::size_t>(8, remaining);
    std::uint64_t word = 0;
    std::memcpy(&word, packed, packed_bytes(count, bits));
    spread<bits>(word, count, to);
    remaining -= count, to += count, packed += packed_bytes(count, bits);
  }
}

void pack_pairs(ConstCodes codes, std::byte* out) {
  HWY_DYNAMIC_DISPATCH(PackPairs)(codes, reinterpret_cast<std::uint8_t*>(out));
  const std::size_t even = codes.size() / 2 * 2;
  pack_eights<4>(codes.subspan(even), out + even / 2);
}

void unpack_pairs(const std::byte* packed, Codes codes) {
  HWY_DYNAMIC_DISPATCH(UnpackPairs)(reinterpret_cast<const std::uint8_t*>(packed), codes);
  const std::size_t even = codes.size() / 2 * 2;
  unpack_eights<4>(packed + even / 2, codes.subspan(even));
}

}  // namespace

void pack_codes(ConstCodes codes, int bits, std::byte* out) {
  assert(bits >= 2 && bits <= 8);
  static constexpr decltype(&pack_pairs) by_bits[] = {pack_eights<2>, pack_eights<3>, pack_pairs,
                                                      pack_eights<5>, pack_eights<6>, pack_eights<7>,
                                                      pack_eights<8>};
  by_bits[bits - 2](codes, out);
}

void unpack_codes(const std::byte* packed, int bits, Codes codes) {
  assert(bits >= 2 && bits <= 8);
  static constexpr decltype(&unpack_pairs) by_bits[] = {unpack_eights<2>, unpack_eights<3>, unpack_pairs,
                                                        unpack_eights<5>, unpack_eights<6>, unpack_eights<7>,
                                                        unpack_eights<8>};
  by_bits[bits - 2](packed, codes);
}

}  // namespace tacit::kernels
#endif
