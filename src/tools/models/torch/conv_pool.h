// A 3 x 3 convolution with padding 1, fused with 2 x 2 max pooling.
//
// With few channels, LibTorch spends most of its time on pooling and layout conversions. These kernels never
// store the unpooled output, and the backward pass skips the three quarters of it whose gradient is zero.
#pragma once

#include <cstddef>

namespace tacit::torch {

// The inputs of both passes. Outputs and the gradients of images are in channels-last order.
struct ConvPool {
  static constexpr std::size_t channel_block = 8;  // must divide `out`

  std::size_t count, height, width, in, out;
  const float* images;
  bool is_channels_last;  // otherwise `images` is [count][in][height][width]
  const float* filters;   // [out][in][3][3]
};

struct ConvPoolGradients {
  float *images, *filters, *bias;  // `images` may be null
};

// Writes the pooled output, and to `argmax` the position of each maximum for the backward pass. Positions are
// floats so that the mask that selects a maximum also selects its position.
void conv_pool_forward(const ConvPool& layer, const float* bias, float* output, float* argmax);

// Overwrites `gradients`, given the gradient of the output.
void conv_pool_backward(const ConvPool& layer, const float* grad_output, const float* argmax,
                        const ConvPoolGradients& gradients);

}  // namespace tacit::torch
