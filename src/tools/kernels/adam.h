// The SIMD kernels of Adam. Bitwise identical across SIMD widths.
#pragma once

#include "kernels/buffer.h"

namespace tacit::kernels {

// Adam's bias corrections and epsilon.
struct AdamScale {
  float first;   // 1 / (1 - beta1^t)
  float second;  // 1 / (1 - beta2^t)
  float epsilon;
};

// v = decay * v + (1 - decay) * g * g
void second_moment(Buffer v, Buffer g, float decay);
// out = first * m / (sqrt(second * v) + epsilon)
void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale);

}  // namespace tacit::kernels
