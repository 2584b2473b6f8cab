#include "kernels/rows.h"

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/rows.cpp"
#include <hwy/foreach_target.h>

#include "kernels/block-inl.h"

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

// Reduces 16 lanes to 8, 4, 2 and 1. Narrower registers add the same pairs.
template <class D>
HWY_INLINE float horizontal_sum(D /*d*/, hn::Vec<D> v) {
#if HWY_TARGET != HWY_SCALAR
  if constexpr (hn::MaxLanes(D()) > 4) {
    const hn::Half<D> half;
    return horizontal_sum(half, hn::Add(hn::LowerHalf(half, v), hn::UpperHalf(half, v)));
  } else {
    const auto two = hn::Add(v, hn::Shuffle1032(v));
    return hn::GetLane(hn::Add(two, hn::Shuffle2301(two)));
  }
#else
  return hn::GetLane(v);
#endif
}

HWY_INLINE float horizontal_sum(Block& block) {
  for (std::size_t half = vectors_per_block / 2; half > 0; half /= 2) {
    for (std::size_t p = 0; p < half; ++p) block.vec[p] = hn::Add(block.vec[p], block.vec[p + half]);
  }
  return horizontal_sum(Floats(), block.vec[0]);
}

void Margins(std::span<const SampledRow> rows, std::size_t dim, const float* x, float* out) {
  const Floats d;
  const std::size_t tail_start = (dim - 1) / block_size * block_size;
  const PartialBlock tail(dim - tail_start);
  for (std::size_t k = 0; k < rows.size(); ++k) {
    const float* row = rows[k].row;
    const float* model = x + rows[k].offset;
    Block sum = tail.load(model + tail_start);
    for (std::size_t p = 0; p < vectors_per_block; ++p) {
      sum.vec[p] = hn::Mul(sum.vec[p], hn::Load(d, row + tail_start + p * lanes));
    }
    for (std::size_t i = 0; i < tail_start; i += lanes) {
      auto& vec = sum.vec[i % block_size / lanes];
      vec = hn::Add(vec, hn::Mul(hn::LoadU(d, model + i), hn::Load(d, row + i)));
    }
    out[k] = horizontal_sum(sum);
  }
}

void AddRows(std::span<const SampledRow> rows, std::size_t dim, const float* factors, float* sum) {
  const Floats d;
  const std::size_t tail_start = (dim - 1) / block_size * block_size;
  const PartialBlock tail(dim - tail_start);
  for (std::size_t k = 0; k < rows.size(); ++k) {
    const float* row = rows[k].row;
    float* model = sum + rows[k].offset;
    const auto factor = hn::Set(d, factors[k]);
    for (std::size_t i = 0; i < tail_start; i += lanes) {
      const auto term = hn::Mul(factor, hn::Load(d, row + i));
      hn::StoreU(rows[k].first ? term : hn::Add(hn::LoadU(d, model + i), term), d, model + i);
    }
    Block last;
    if (!rows[k].first) last = tail.load(model + tail_start);
    for (std::size_t p = 0; p < vectors_per_block; ++p) {
      const auto term = hn::Mul(factor, hn::Load(d, row + tail_start + p * lanes));
      last.vec[p] = rows[k].first ? term : hn::Add(last.vec[p], term);
    }
    tail.store(last, model + tail_start);
  }
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(Margins);
HWY_EXPORT(AddRows);

void margins(std::span<const SampledRow> rows, std::size_t dim, const float* x, float* out) {
  HWY_DYNAMIC_DISPATCH(Margins)(rows, dim, x, out);
}
void add_rows(std::span<const SampledRow> rows, std::size_t dim, const float* factors, float* sum) {
  HWY_DYNAMIC_DISPATCH(AddRows)(rows, dim, factors, sum);
}

}  // namespace tacit::kernels
#endif
