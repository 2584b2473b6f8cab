#include "kernels/adam.h"

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_SSE4 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "kernels/adam.cpp"
#include <hwy/foreach_target.h>

#include "kernels/loops-inl.h"

HWY_BEFORE_NAMESPACE();
namespace tacit::kernels::HWY_NAMESPACE {

void SecondMoment(float* v, const float* g, std::size_t size, float decay) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    const auto gi = hn::LoadU(d, g + i);
    const auto decayed = hn::Mul(hn::Set(d, decay), hn::LoadU(d, v + i));
    hn::StoreU(hn::Add(decayed, hn::Mul(hn::Set(d, 1.0f - decay), hn::Mul(gi, gi))), d, v + i);
  });
}

void AdamDirection(float* out, const float* m, const float* v, std::size_t size, AdamScale scale) {
  for_each_vector(size, [&](auto d, std::size_t i) HWY_ATTR {
    const auto numerator = hn::Mul(hn::Set(d, scale.first), hn::LoadU(d, m + i));
    const auto root = hn::Sqrt(hn::Mul(hn::Set(d, scale.second), hn::LoadU(d, v + i)));
    hn::StoreU(hn::Div(numerator, hn::Add(root, hn::Set(d, scale.epsilon))), d, out + i);
  });
}

}  // namespace tacit::kernels::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::kernels {

HWY_EXPORT(SecondMoment);
HWY_EXPORT(AdamDirection);

void second_moment(Buffer v, Buffer g, float decay) {
  HWY_DYNAMIC_DISPATCH(SecondMoment)(v.data, g.data, v.size, decay);
}

void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) {
  HWY_DYNAMIC_DISPATCH(AdamDirection)(out.data, m.data, v.data, out.size, scale);
}

}  // namespace tacit::kernels
#endif
