#include "kernels/kernels.h"

#include <algorithm>
#include <array>
#include <cmath>

// Two targets besides the baseline are enough for memory-bound loops.
#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_SSE4 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/kernels.cpp"
#include <hwy/foreach_target.h>
#include <hwy/highway.h>

#include "kernels/loops-inl.h"

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

using Wide = hn::ScalableTag<float>;

// Avoids FMA, which would round differently from targets that lack it.
template <class V>
HWY_INLINE V add_product(V sum, V weight, V x) {
  return hn::Add(sum, hn::Mul(weight, x));
}

// A compile-time `count` keeps pointers and weights in registers. The terms are copied because a store to
// `out` could alias the span. A `count` of 0 uses the size of the span.
template <int count>
HWY_INLINE void combine_terms(float* out, std::size_t size, std::span<const Term> all_terms) {
  const Wide d;
  const std::size_t lanes = hn::Lanes(d);
  const std::size_t k = count == 0 ? all_terms.size() : count;
  std::array<Term, count> copies;
  std::copy_n(all_terms.begin(), count, copies.begin());
  const std::span<const Term> terms = count == 0 ? all_terms : std::span<const Term>(copies);
  const auto sum_at = [&](auto tag, std::size_t i) HWY_ATTR {
    auto sum = hn::Mul(hn::Set(tag, terms[0].weight), hn::LoadU(tag, terms[0].buffer.data + i));
    for (std::size_t t = 1; t < k; ++t) {
      sum = add_product(sum, hn::Set(tag, terms[t].weight), hn::LoadU(tag, terms[t].buffer.data + i));
    }
    return sum;
  };
  std::size_t i = 0;
  for (; i + 2 * lanes <= size; i += 2 * lanes) {
    const auto low = sum_at(d, i);
    const auto high = sum_at(d, i + lanes);
    hn::StoreU(low, d, out + i);
    hn::StoreU(high, d, out + i + lanes);
  }
  for (; i + lanes <= size; i += lanes) hn::StoreU(sum_at(d, i), d, out + i);
  const hn::CappedTag<float, 1> one;
  for (; i < size; ++i) hn::StoreU(sum_at(one, i), one, out + i);
}

void Combine(float* out, std::size_t size, std::span<const Term> terms) {
  switch (terms.size()) {
    case 1: return combine_terms<1>(out, size, terms);
    case 2: return combine_terms<2>(out, size, terms);
    case 3: return combine_terms<3>(out, size, terms);
    case 4: return combine_terms<4>(out, size, terms);
    default: return combine_terms<0>(out, size, terms);
  }
}

void Add(float* sum, const float* x, std::size_t size) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    hn::StoreU(hn::Add(hn::LoadU(d, sum + i), hn::LoadU(d, x + i)), d, sum + i);
  });
}

void AccumulateResidual(float* residual, const float* input, std::size_t size, float decay) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    prefetch_ahead(input + i);
    const auto v = add_product(hn::LoadU(d, input + i), hn::Set(d, decay), hn::LoadU(d, residual + i));
    hn::StoreU(v, d, residual + i);
  });
}

void Divide(float* x, std::size_t size, float divisor) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    hn::StoreU(hn::Div(hn::LoadU(d, x + i), hn::Set(d, divisor)), d, x + i);
  });
}

// Divides by a count. For a power of two, multiplying by the reciprocal is bitwise identical and faster.
struct Divisor {
  float count, inverse;
  bool exact;

  template <class V>
  HWY_INLINE V apply(hn::DFromV<V> d, V sum) const {
    return exact ? hn::Mul(sum, hn::Set(d, inverse)) : hn::Div(sum, hn::Set(d, count));
  }
};

void Mean(std::span<const Buffer> inputs, std::span<const Buffer> outputs) {
  const Wide d;
  const std::size_t lanes = hn::Lanes(d), size = inputs.front().size;
  const auto count = static_cast<float>(inputs.size());
  const Divisor divisor{count, 1 / count, (inputs.size() & (inputs.size() - 1)) == 0};
  const auto sum_at = [&](auto tag, std::size_t i) HWY_ATTR {
    auto sum = hn::LoadU(tag, inputs[0].data + i);
    for (std::size_t k = 1; k < inputs.size(); ++k) sum = hn::Add(sum, hn::LoadU(tag, inputs[k].data + i));
    return divisor.apply(tag, sum);
  };
  std::size_t i = 0;
  for (; i + 2 * lanes <= size; i += 2 * lanes) {
    const auto low = sum_at(d, i);
    const auto high = sum_at(d, i + lanes);
    for (const Buffer& buffer : outputs) {
      hn::StoreU(low, d, buffer.data + i);
      hn::StoreU(high, d, buffer.data + i + lanes);
    }
  }
  const hn::CappedTag<float, 1> one;
  for (; i < size; ++i) {
    const auto mean = sum_at(one, i);
    for (const Buffer& buffer : outputs) hn::StoreU(mean, one, buffer.data + i);
  }
}

void SecondMoment(float* v, const float* g, std::size_t size, float decay) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    const auto gi = hn::LoadU(d, g + i);
    const auto decayed = hn::Mul(hn::Set(d, decay), hn::LoadU(d, v + i));
    hn::StoreU(add_product(decayed, hn::Set(d, 1.0f - decay), hn::Mul(gi, gi)), d, v + i);
  });
}

void AdamDirection(float* out, const float* m, const float* v, std::size_t size, AdamScale scale) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    const auto numerator = hn::Mul(hn::Set(d, scale.first), hn::LoadU(d, m + i));
    const auto root = hn::Sqrt(hn::Mul(hn::Set(d, scale.second), hn::LoadU(d, v + i)));
    hn::StoreU(hn::Div(numerator, hn::Add(root, hn::Set(d, scale.epsilon))), d, out + i);
  });
}

double Dot(const float* a, const float* b, std::size_t size) {
  return tree_reduce(
      size, [&](auto d, std::size_t i) HWY_ATTR { return hn::Mul(load_wide(d, a + i), load_wide(d, b + i)); },
      [&](std::size_t i) { return static_cast<double>(a[i]) * b[i]; },
      [&](std::size_t i) HWY_ATTR {
        if (a == b) prefetch_ahead(a + i);
      });
}

double SquaredDistance(const float* a, const float* b, std::size_t size) {
  return tree_reduce(
      size,
      [&](auto d, std::size_t i) HWY_ATTR {
        const auto diff = hn::Sub(load_wide(d, a + i), load_wide(d, b + i));
        return hn::Mul(diff, diff);
      },
      [&](std::size_t i) {
        const double diff = static_cast<double>(a[i]) - b[i];
        return diff * diff;
      });
}

// x - x is 0 for finite x and NaN otherwise, and NaN propagates through the sum.
bool AllFinite(const float* a, std::size_t size) {
  const Wide d;
  const std::size_t lanes = hn::Lanes(d);
  auto first = hn::Zero(d);
  auto second = hn::Zero(d);
  std::size_t i = 0;
  for (; i + 2 * lanes <= size; i += 2 * lanes) {
    prefetch_ahead(a + i);
    if (2 * lanes > 16) prefetch_ahead(a + i + 16);
    const auto x = hn::LoadU(d, a + i);
    const auto y = hn::LoadU(d, a + i + lanes);
    first = hn::Add(first, hn::Sub(x, x));
    second = hn::Add(second, hn::Sub(y, y));
  }
  const auto both = hn::Add(first, second);
  bool all_finite = hn::AllTrue(d, hn::Eq(both, both));
  for (; i < size; ++i) all_finite = all_finite && std::isfinite(a[i]);
  return all_finite;
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(Combine);
HWY_EXPORT(Add);
HWY_EXPORT(AccumulateResidual);
HWY_EXPORT(Divide);
HWY_EXPORT(Dot);
HWY_EXPORT(SquaredDistance);
HWY_EXPORT(AllFinite);
HWY_EXPORT(Mean);
HWY_EXPORT(SecondMoment);
HWY_EXPORT(AdamDirection);

void combine(float* out, std::size_t size, std::span<const Term> terms) {
  HWY_DYNAMIC_DISPATCH(Combine)(out, size, terms);
}
void add(float* sum, const float* x, std::size_t size) {
  HWY_DYNAMIC_DISPATCH(Add)(sum, x, size);
}
void accumulate_residual(float* residual, const float* input, std::size_t size, float decay) {
  HWY_DYNAMIC_DISPATCH(AccumulateResidual)(residual, input, size, decay);
}
void divide(float* x, std::size_t size, float divisor) {
  HWY_DYNAMIC_DISPATCH(Divide)(x, size, divisor);
}
double dot(const float* a, const float* b, std::size_t size) {
  return HWY_DYNAMIC_DISPATCH(Dot)(a, b, size);
}
double squared_distance(const float* a, const float* b, std::size_t size) {
  return HWY_DYNAMIC_DISPATCH(SquaredDistance)(a, b, size);
}
bool all_finite(const float* a, std::size_t size) {
  return HWY_DYNAMIC_DISPATCH(AllFinite)(a, size);
}
void mean(std::span<const Buffer> inputs, std::span<const Buffer> outputs) {
  HWY_DYNAMIC_DISPATCH(Mean)(inputs, outputs);
}
void second_moment(float* v, const float* g, std::size_t size, float decay) {
  HWY_DYNAMIC_DISPATCH(SecondMoment)(v, g, size, decay);
}
void adam_direction(float* out, const float* m, const float* v, std::size_t size, AdamScale scale) {
  HWY_DYNAMIC_DISPATCH(AdamDirection)(out, m, v, size, scale);
}

}  // namespace tacit::kernels
#endif
