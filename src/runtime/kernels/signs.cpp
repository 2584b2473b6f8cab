#include "kernels/signs.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_SSE4 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/signs.cpp"
#include <hwy/foreach_target.h>

#include "kernels/loops-inl.h"

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

SignSums SumsBySign(const float* x, std::size_t size) {
  const WideTag d;
  TreeSum above, below;
  std::size_t positives = 0;
  for (std::size_t i = 0; i < size;) {
    const std::size_t end = std::min(size, i + TreeSum::block);
    PartialSums positive = zero_partial_sums();
    PartialSums negative = zero_partial_sums();
    for (; i + num_partial_sums <= end; i += num_partial_sums) {
      prefetch_ahead(x + i);
      for (std::size_t s = 0; s < positive.size(); ++s) {
        const auto v = load_wide(d, x + i + s * wide_lanes);
        const auto is_positive = hn::Ge(v, hn::Zero(d));
        positive[s] = hn::Add(positive[s], hn::IfThenElseZero(is_positive, v));
        negative[s] = hn::Add(negative[s], hn::IfThenZeroElse(is_positive, v));
        positives += hn::CountTrue(d, is_positive);
      }
    }
    for (std::size_t j = i; j < end; ++j) positives += x[j] >= 0 ? 1 : 0;
    const auto tail = [&](std::size_t s, bool is_positive) {
      return (x[i + s] >= 0) == is_positive ? double{x[i + s]} : 0.0;
    };
    above.add(total(positive, end - i, [&](std::size_t s) { return tail(s, true); }));
    below.add(total(negative, end - i, [&](std::size_t s) { return tail(s, false); }));
    i = end;
  }
  return {above.total(), below.total(), positives};
}

// Returns the TreeSum of |x|, calling visit(i) at the start of each full group of 16 elements.
template <class Visit>
HWY_INLINE double absolute_sum_with(ConstVec x, Visit visit) {
  return tree_reduce(
      x.size(), [&](auto d, std::size_t i) HWY_ATTR { return hn::Abs(load_wide(d, &x[i])); },
      [&](std::size_t i) { return std::abs(double{x[i]}); }, visit);
}

double AbsoluteSum(ConstVec x) {
  return absolute_sum_with(x, [&](std::size_t i) HWY_ATTR { prefetch_ahead(&x[i]); });
}

void AddBySign(float* x, std::size_t size, float positive, float negative) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    const auto v = hn::LoadU(d, x + i);
    const auto is_positive = hn::Ge(v, hn::Zero(d));
    hn::StoreU(hn::Add(v, hn::IfThenElse(is_positive, hn::Set(d, positive), hn::Set(d, negative))), d, x + i);
  });
}

using Tag = hn::CappedTag<float, 16>;

HWY_INLINE std::size_t pack_width() {
  return std::max<std::size_t>(hn::Lanes(Tag()), 8);
}

HWY_INLINE hn::Mask<Tag> load_mask(const std::uint8_t* bits, std::size_t at) {
  const Tag d;
  std::uint8_t piece[8] = {};
  if (hn::Lanes(d) >= 8) {
    std::memcpy(piece, bits + at / 8, hn::Lanes(d) / 8);
  } else {
    piece[0] = static_cast<std::uint8_t>(bits[at / 8] >> (at % 8));
  }
  return hn::LoadMaskBits(d, piece);
}

// Returns the number of bits up to the next byte boundary, at most `size`.
HWY_INLINE std::size_t bits_to_byte_boundary(std::size_t first, std::size_t size) {
  return std::min((8 - first % 8) % 8, size);
}

// Packs pack_width() signs.
template <bool with_residual>
HWY_INLINE void pack_vector(const float* x, std::uint8_t* bits, float scale, float* residual) {
  const Tag d;
  std::uint8_t piece[8];
  unsigned byte = 0;
  for (std::size_t k = 0; k < 8; k += hn::Lanes(d)) {
    const auto v = hn::LoadU(d, x + k);
    const auto is_positive = hn::Ge(v, hn::Zero(d));
    hn::StoreMaskBits(d, is_positive, piece);
    byte |= static_cast<unsigned>(piece[0]) << k;
    if constexpr (with_residual) {
      const auto decoded = hn::IfThenElse(is_positive, hn::Set(d, scale), hn::Set(d, -scale));
      hn::StoreU(hn::Sub(v, decoded), d, residual + k);
    }
  }
  if (hn::Lanes(d) < 8) piece[0] = static_cast<std::uint8_t>(byte);
  std::memcpy(bits, piece, pack_width() / 8);
}

template <bool with_residual>
HWY_INLINE void pack_all(ConstVec x, std::uint8_t* bits, std::size_t first, float scale, float* residual) {
  const auto single = [&](std::size_t i) {
    const bool is_positive = x[i] >= 0;
    std::uint8_t& byte = bits[(first + i) / 8];
    const std::size_t at = (first + i) % 8;
    const unsigned kept = byte & ((1U << at) - 1);
    byte = static_cast<std::uint8_t>(kept | (is_positive ? 1U << at : 0U));
    if constexpr (with_residual) residual[i] = x[i] - (is_positive ? scale : -scale);
  };
  std::size_t i = 0;
  for (const std::size_t head = bits_to_byte_boundary(first, x.size()); i < head; ++i) single(i);
  for (; i + pack_width() <= x.size(); i += pack_width()) {
    prefetch_ahead(x.data() + i);
    pack_vector<with_residual>(&x[i], bits + (first + i) / 8, scale, with_residual ? residual + i : nullptr);
  }
  for (; i < x.size(); ++i) single(i);
}

void ExtractSigns(Vec x, float scale, std::uint8_t* bits, std::size_t first) {
  pack_all<true>(x, bits, first, scale, x.data());
}

// Packs and sums in a single pass if `first` is byte-aligned.
double PackAndSum(ConstVec x, std::uint8_t* bits, std::size_t first) {
  const bool aligned = first % 8 == 0;
  const std::size_t fused = aligned ? x.size() / num_partial_sums * num_partial_sums : 0;
  pack_all<false>(x.subspan(fused), bits, first + fused, 0, nullptr);
  if (!aligned) return AbsoluteSum(x);
  return absolute_sum_with(x, [&](std::size_t i) HWY_ATTR {
    prefetch_ahead(&x[i]);
    for (std::size_t k = i; k < i + num_partial_sums; k += pack_width()) {
      pack_vector<false>(&x[k], bits + (first + k) / 8, 0, nullptr);
    }
  });
}

void AddSigns(const std::uint8_t* bits, std::size_t first, float step, Vec out) {
  const Tag d;
  const std::size_t lanes = hn::Lanes(d);
  const auto single = [&](std::size_t i) {
    const bool is_positive = ((bits[(first + i) / 8] >> ((first + i) % 8)) & 1) != 0;
    out[i] += is_positive ? step : -step;
  };
  std::size_t i = 0;
  for (const std::size_t head = bits_to_byte_boundary(first, out.size()); i < head; ++i) single(i);
  for (; i + lanes <= out.size(); i += lanes) {
    const auto decoded = hn::IfThenElse(load_mask(bits, first + i), hn::Set(d, step), hn::Set(d, -step));
    hn::StoreU(hn::Add(hn::LoadU(d, &out[i]), decoded), d, &out[i]);
  }
  for (; i < out.size(); ++i) single(i);
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(SumsBySign);
HWY_EXPORT(AbsoluteSum);
HWY_EXPORT(AddBySign);
HWY_EXPORT(ExtractSigns);
HWY_EXPORT(PackAndSum);
HWY_EXPORT(AddSigns);

SignSums sums_by_sign(ConstVec x) {
  return HWY_DYNAMIC_DISPATCH(SumsBySign)(x.data(), x.size());
}
double absolute_sum(ConstVec x) {
  return HWY_DYNAMIC_DISPATCH(AbsoluteSum)(x);
}
void add_by_sign(Vec x, float positive, float negative) {
  HWY_DYNAMIC_DISPATCH(AddBySign)(x.data(), x.size(), positive, negative);
}
void extract_signs(Vec x, float scale, std::byte* bits, std::size_t first) {
  HWY_DYNAMIC_DISPATCH(ExtractSigns)(x, scale, reinterpret_cast<std::uint8_t*>(bits), first);
}
double pack_and_sum(ConstVec x, std::byte* bits, std::size_t first) {
  return HWY_DYNAMIC_DISPATCH(PackAndSum)(x, reinterpret_cast<std::uint8_t*>(bits), first);
}
void add_signs(const std::byte* bits, std::size_t first, float step, Vec out) {
  HWY_DYNAMIC_DISPATCH(AddSigns)(reinterpret_cast<const std::uint8_t*>(bits), first, step, out);
}

}  // namespace tacit::kernels
#endif
