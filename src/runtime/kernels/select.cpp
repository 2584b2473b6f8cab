#include "kernels/select.h"

#include <algorithm>
#include <array>
#include <cassert>
#include <cmath>

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_SSE4 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/select.cpp"
#include <hwy/foreach_target.h>

#include "kernels/loops-inl.h"

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

using Floats = hn::CappedTag<float, 16>;

// Moves the selected lanes to the front. The other lanes are unspecified.
template <class V>
HWY_INLINE V compress(V v, hn::Mask<Floats> mask) {
  const hn::DFromV<V> d;
#if HWY_TARGET == HWY_AVX2
  // With GCC, hn::Compress of Highway 1.0.3 copies its 1 KiB table to the stack in every call.
  static constexpr auto lanes_of_mask = [] {
    std::array<std::array<std::int32_t, 8>, 256> table{};
    for (unsigned bits = 0; bits < table.size(); ++bits) {
      for (unsigned rest = bits, i = 0; rest != 0; rest &= rest - 1)
        table[bits][i++] = std::countr_zero(rest);
    }
    return table;
  }();
  std::uint8_t bits[8];
  hn::StoreMaskBits(Floats(), mask, bits);
  return hn::TableLookupLanes(v, hn::SetTableIndices(d, lanes_of_mask[bits[0]].data()));
#else
  return hn::Compress(v, hn::RebindMask(d, mask));
#endif
}

// A read-only input.
struct PlainInput {
  const float* v;

  template <class D>
  HWY_INLINE hn::Vec<D> load(D d, std::size_t i) const {
    return hn::LoadU(d, v + i);
  }
  template <class D>
  HWY_INLINE void store_residual(D /*d*/, std::size_t /*i*/, hn::Vec<D> /*x*/,
                                 hn::Mask<D> /*selected*/) const {}
  HWY_INLINE void prefetch(std::size_t i) const { prefetch_ahead(v + i); }
};

// An input with error feedback: residual = input + decay * residual, with selected elements zeroed.
struct FeedbackInput {
  ErrorFeedback v;

  template <class D>
  HWY_INLINE hn::Vec<D> load(D d, std::size_t i) const {
    const auto decayed = hn::Mul(hn::Set(d, v.decay), hn::LoadU(d, v.residual + i));
    return hn::Add(hn::LoadU(d, v.input + i), decayed);
  }
  template <class D>
  HWY_INLINE void store_residual(D d, std::size_t i, hn::Vec<D> x, hn::Mask<D> selected) const {
    hn::StoreU(hn::IfThenZeroElse(selected, x), d, v.residual + i);
  }
  HWY_INLINE void prefetch(std::size_t /*i*/) const {}
};

// Appends the elements whose magnitude exceeds `threshold`. If they are rare, skips four vectors at a time.
template <class Source>
HWY_INLINE void select_from(Source source, IndexRange range, Magnitude threshold, Selection& selection) {
  const auto above = [threshold](auto tag, auto x) HWY_ATTR {
    const hn::RebindToSigned<decltype(tag)> bits;
    return hn::RebindMask(tag, hn::Gt(hn::BitCast(bits, hn::Abs(x)), hn::Set(bits, threshold)));
  };
  const Floats d;
  const hn::RebindToUnsigned<Floats> uints;
  constexpr std::size_t lanes = hn::MaxLanes(Floats());
  const auto lane_offsets = hn::Iota(uints, 0);
  float* values = selection.values.data();
  std::uint32_t* indices = selection.indices.data();
  std::size_t count = selection.count;
  const bool rare = count * 256 < range.begin;
  const auto append = [&](std::size_t i, auto x, auto mask) HWY_ATTR {
    const auto index = hn::Add(lane_offsets, hn::Set(uints, static_cast<std::uint32_t>(i)));
    hn::StoreU(compress(x, mask), d, values + count);
    hn::StoreU(compress(index, mask), uints, indices + count);
    count += hn::CountTrue(d, mask);
  };
  std::size_t i = range.begin;
  for (; i + 4 * lanes <= range.end; i += 4 * lanes) {
    for (std::size_t line = 0; line < 4 * lanes; line += 16) source.prefetch(i + line);
    const std::size_t j = i + lanes, k = j + lanes, l = k + lanes;
    const auto a = source.load(d, i), b = source.load(d, j);
    const auto e = source.load(d, k), f = source.load(d, l);
    const auto in_a = above(d, a), in_b = above(d, b), in_e = above(d, e), in_f = above(d, f);
    source.store_residual(d, i, a, in_a);
    source.store_residual(d, j, b, in_b);
    source.store_residual(d, k, e, in_e);
    source.store_residual(d, l, f, in_f);
    if (rare && hn::AllFalse(d, hn::Or(hn::Or(in_a, in_b), hn::Or(in_e, in_f)))) continue;
    append(i, a, in_a);
    append(j, b, in_b);
    append(k, e, in_e);
    append(l, f, in_f);
  }
  const hn::CappedTag<float, 1> one;
  for (; i < range.end; ++i) {
    const auto x = source.load(one, i);
    const auto selected = above(one, x);
    source.store_residual(one, i, x, selected);
    values[count] = hn::GetLane(x);
    indices[count] = static_cast<std::uint32_t>(i);
    count += hn::CountTrue(one, selected);
  }
  selection.count = count;
}

void SelectAbove(const float* v, IndexRange range, Magnitude threshold, Selection& selection) {
  select_from(PlainInput{v}, range, threshold, selection);
}

void ExtractAbove(const ErrorFeedback& v, IndexRange range, Magnitude threshold, Selection& selection) {
  select_from(FeedbackInput{v}, range, threshold, selection);
}

void AddMoments(const float* v, std::size_t size, Moments& moments) {
  const WideTag d;
  const auto center = hn::Set(d, moments.center);
  for (std::size_t i = 0; i < size;) {
    const std::size_t end = std::min(size, i + TreeSum::block);
    PartialSums sums = zero_partial_sums();
    PartialSums squares = zero_partial_sums();
    for (; i + num_partial_sums <= end; i += num_partial_sums) {
      prefetch_ahead(v + i);
      for (std::size_t s = 0; s < sums.size(); ++s) {
        const auto x = hn::Sub(load_wide(d, v + i + s * wide_lanes), center);
        sums[s] = hn::Add(sums[s], x);
        squares[s] = hn::Add(squares[s], hn::Mul(x, x));
      }
    }
    const auto centered = [&](std::size_t s) { return static_cast<double>(v[i + s]) - moments.center; };
    moments.sums.add(total(sums, end - i, centered));
    moments.squares.add(total(squares, end - i, [&](std::size_t s) { return centered(s) * centered(s); }));
    i = end;
  }
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(SelectAbove);
HWY_EXPORT(ExtractAbove);
HWY_EXPORT(AddMoments);

void select_above(const float* v, IndexRange range, Magnitude threshold, Selection& selection) {
  HWY_DYNAMIC_DISPATCH(SelectAbove)(v, range, threshold, selection);
}
void extract_above(const ErrorFeedback& v, IndexRange range, Magnitude threshold, Selection& selection) {
  HWY_DYNAMIC_DISPATCH(ExtractAbove)(v, range, threshold, selection);
}
void add_moments(const float* v, std::size_t size, Moments& moments) {
  assert(moments.count % TreeSum::block == 0);
  HWY_DYNAMIC_DISPATCH(AddMoments)(v, size, moments);
  moments.count += size;
}

void Selection::reserve(std::size_t capacity) {
  constexpr std::size_t padding = 16;
  if (indices.size() >= capacity + padding) return;
  indices.resize(capacity + padding);
  values.resize(capacity + padding);
}

double Moments::mean() const {
  return center + sums.total() / static_cast<double>(count);
}

double Moments::stddev() const {
  const auto n = static_cast<double>(count);
  const double offset = sums.total() / n;
  return std::sqrt(std::max(0.0, squares.total() / n - offset * offset));
}

// Radix select: builds a histogram of up to 4096 equal bins, then repeats within the bin that holds the n-th
// largest, until that has few enough elements to compare them.
Cutoff nth_largest(std::span<const float> values, std::size_t n) {
  assert(1 <= n && n <= values.size());
  constexpr int max_digits = 12;
  constexpr std::size_t few = 64;
  const int digits = std::clamp(static_cast<int>(std::bit_width(values.size())) - 1, 4, max_digits);
  Magnitude smallest = magnitude(values[0]), largest = smallest;
  for (const float x : values) {
    smallest = std::min(smallest, magnitude(x));
    largest = std::max(largest, magnitude(x));
  }
  auto low = static_cast<std::uint32_t>(smallest);
  auto width = static_cast<std::uint32_t>(largest) - low;
  std::array<std::uint32_t, 1U << max_digits> counts;
  for (;;) {
    const int shift = std::max(0, static_cast<int>(std::bit_width(width)) - digits);
    std::uint32_t bin = width >> shift;
    std::fill_n(counts.begin(), bin + 1, 0U);
    for (const float x : values) {
      const std::uint32_t at = (static_cast<std::uint32_t>(magnitude(x)) - low) >> shift;
      if (at <= bin) ++counts[at];
    }
    while (counts[bin] < n) n -= counts[bin--];
    low += bin << shift;
    if (shift == 0) return {static_cast<Magnitude>(low), n};
    width = (1U << shift) - 1;
    if (counts[bin] <= few) break;
  }
  std::array<Magnitude, few> members;
  auto end = members.begin();
  for (const float x : values) {
    if (static_cast<std::uint32_t>(magnitude(x)) - low <= width) *end++ = magnitude(x);
  }
  std::sort(members.begin(), end, std::greater());
  const auto nth = members.begin() + static_cast<std::ptrdiff_t>(n - 1);
  return {*nth, static_cast<std::size_t>(std::count(members.begin(), nth + 1, *nth))};
}

}  // namespace tacit::kernels
#endif
