#include "models/torch/conv_pool.h"

#include <algorithm>
#include <span>
#include <vector>

#define HWY_DISABLED_TARGETS (HWY_SSSE3 | HWY_AVX3_DL)
#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "models/torch/conv_pool.cpp"
#include <hwy/foreach_target.h>
#include <hwy/highway.h>

HWY_BEFORE_NAMESPACE();
namespace tacit::torch::HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;
using std::size_t;

using Floats = hn::CappedTag<float, ConvPool::channel_block>;
using Vector = hn::Vec<Floats>;
constexpr size_t lanes = hn::MaxLanes(Floats()), taps = 9;

// One image with a border of zeros. A vector load may extend past the last channel of any pixel.
struct PaddedImage {
  explicit PaddedImage(const ConvPool& shape)
      : layer(shape), stride((shape.width + 2) * shape.in), values((shape.height + 2) * stride + lanes) {}

  float* row(size_t y) { return &values[(y + 1) * stride + layer.in]; }
  void load(size_t image) {
    const size_t in = layer.in, width = layer.width, plane = layer.height * width;
    const float* const from = layer.images + image * in * plane;
    for (size_t y = 0; y < layer.height; ++y) {
      float* const to = row(y);
      if (layer.is_channels_last) {
        std::copy_n(from + y * width * in, width * in, to);
        continue;
      }
      for (size_t c = 0; c < in; ++c) {
        for (size_t x = 0; x < width; ++x) to[x * in + c] = from[c * plane + y * width + x];
      }
    }
  }
  // Stores the image in a batch, and resets it to zero.
  void flush(float* images, size_t image) {
    const size_t size = layer.width * layer.in;
    for (size_t y = 0; y < layer.height; ++y)
      std::copy_n(row(y), size, images + (image * layer.height + y) * size);
    std::fill(values.begin(), values.end(), 0.0F);
  }

  const ConvPool& layer;
  size_t stride;
  std::vector<float> values;
};

// Calls body(index, out_channel, in_channel, tap) for each element of the filters.
template <class Body>
HWY_INLINE void for_each_weight(const ConvPool& layer, Body body) {
  for (size_t o = 0, index = 0; o < layer.out; ++o) {
    for (size_t c = 0; c < layer.in; ++c) {
      for (size_t tap = 0; tap < taps; ++tap) body(index++, o, c, tap);
    }
  }
}

struct Maxima {
  float *output, *argmax;
};

// Computes `count` vectors of channels for one image. `filters` is [3][3][in][out]. All pointers are offset
// to the first of these channels.
template <size_t count>
HWY_NOINLINE void forward_channels(const PaddedImage& image, const float* filters, const float* bias,
                                   Maxima maxima) {
  auto [output, argmax] = maxima;
  const Floats d;
  const size_t in = image.layer.in, out = image.layer.out, stride = image.stride;
  const size_t window[] = {0, in, stride, stride + in};
  for (size_t y = 0; y + 1 < image.layer.height; y += 2) {
    for (size_t x = 0; x + 1 < image.layer.width; x += 2, output += out, argmax += out) {
      Vector sums[count][4];
      for (size_t v = 0; v < count; ++v) {
        for (size_t p = 0; p < 4; ++p) sums[v][p] = hn::LoadU(d, bias + v * lanes);
      }
      const float* weights = filters;
      for (size_t row = y; row < y + 3; ++row) {
        const float* const inputs = &image.values[row * stride + x * in];
        for (size_t k = 0; k < 3 * in; ++k, weights += out) {
          for (size_t p = 0; p < 4; ++p) {
            const Vector input = hn::Set(d, inputs[window[p] + k]);
            for (size_t v = 0; v < count; ++v)
              sums[v][p] = hn::MulAdd(input, hn::LoadU(d, weights + v * lanes), sums[v][p]);
          }
        }
      }
      for (size_t v = 0; v < count; ++v) {
        Vector best = sums[v][0], position = hn::Zero(d);
        for (size_t p = 1; p < 4; ++p) {
          const auto wins = hn::Or(hn::Gt(sums[v][p], best), hn::IsNaN(sums[v][p]));
          best = hn::IfThenElse(wins, sums[v][p], best);
          position = hn::IfThenElse(wins, hn::Set(d, static_cast<float>(window[p])), position);
        }
        hn::StoreU(best, d, output + v * lanes);
        hn::StoreU(position, d, argmax + v * lanes);
      }
    }
  }
}

void forward_pass(const ConvPool& layer, const float* bias, float* output, float* argmax) {
  std::vector<float> filters(taps * layer.in * layer.out);
  for_each_weight(layer, [&](size_t index, size_t o, size_t c, size_t tap) {
    filters[(tap * layer.in + c) * layer.out + o] = layer.filters[index];
  });
  const size_t outputs = layer.height / 2 * (layer.width / 2) * layer.out;
  PaddedImage image(layer);
  for (size_t n = 0; n < layer.count; ++n) {
    image.load(n);
    for (size_t o = 0; o < layer.out; o += 2 * lanes) {
      const auto kernel = o + lanes < layer.out ? forward_channels<2> : forward_channels<1>;
      kernel(image, &filters[o], bias + o, {output + n * outputs + o, argmax + n * outputs + o});
    }
  }
}

// A maximum's gradient, and the offset in the padded image of the 3 x 3 patch that produced it.
struct Patch {
  size_t offset;
  float gradient;
};

// Adds to the gradient of one filter, for the vector of input channels that starts at `channel`.
HWY_NOINLINE void add_filter_gradient(std::span<const Patch> patches, const PaddedImage& image,
                                      size_t channel, float* gradient) {
  const Floats d;
  Vector sums[taps];
  for (size_t tap = 0; tap < taps; ++tap) sums[tap] = hn::LoadU(d, gradient + tap * lanes);
  for (const Patch& patch : patches) {
    const float* const corner = &image.values[patch.offset + channel];
    for (size_t tap = 0; tap < taps; ++tap) {
      const Vector input = hn::LoadU(d, corner + tap / 3 * image.stride + tap % 3 * image.layer.in);
      sums[tap] = hn::MulAdd(hn::Set(d, patch.gradient), input, sums[tap]);
    }
  }
  for (size_t tap = 0; tap < taps; ++tap) hn::StoreU(sums[tap], d, gradient + tap * lanes);
}

// Adds one filter's contribution to the gradient of the input channels that start at `channel`.
HWY_NOINLINE void add_image_gradient(std::span<const Patch> patches, const float* filter, size_t channel,
                                     PaddedImage& gradient) {
  const Floats d;
  const size_t stride = gradient.stride, in = gradient.layer.in;
  float* const values = &gradient.values[channel];
  Vector weights[taps];
  for (size_t tap = 0; tap < taps; ++tap) weights[tap] = hn::LoadU(d, filter + tap * lanes);
  for (const Patch patch : patches) {
    for (size_t tap = 0; tap < taps; ++tap) {
      float* const sum = values + patch.offset + tap / 3 * stride + tap % 3 * in;
      hn::StoreU(hn::MulAdd(hn::Set(d, patch.gradient), weights[tap], hn::LoadU(d, sum)), d, sum);
    }
  }
}

void backward_pass(const ConvPool& layer, const float* grad_output, const float* argmax,
                   const ConvPoolGradients& gradients) {
  // Filters are packed as [out][blocks][3][3][lanes], with zeros after the last input channel.
  const size_t blocks = (layer.in + lanes - 1) / lanes;
  const auto packed = [&](size_t o, size_t c, size_t tap) {
    return ((o * blocks + c / lanes) * taps + tap) * lanes + c % lanes;
  };
  std::vector<float> filters(packed(layer.out, 0, 0)), grad_filters(filters.size());
  for_each_weight(layer, [&](size_t index, auto... at) { filters[packed(at...)] = layer.filters[index]; });
  std::fill_n(gradients.bias, layer.out, 0.0F);

  PaddedImage image(layer), grad_image(layer);
  std::vector<size_t> windows;
  for (size_t y = 0; y + 1 < layer.height; y += 2) {
    for (size_t x = 0; x + 1 < layer.width; x += 2) windows.push_back(y * image.stride + x * layer.in);
  }
  std::vector<Patch> patches(windows.size());
  for (size_t n = 0; n < layer.count; ++n) {
    image.load(n);
    for (size_t o = 0, out = layer.out; o < out; ++o) {
      float sum = 0;
      size_t nonzero = 0;  // a following ReLU zeroes about half of the gradients
      for (size_t p = 0, i = n * windows.size() * out + o; p < windows.size(); ++p, i += out) {
        patches[nonzero] = {windows[p] + static_cast<unsigned>(argmax[i]), grad_output[i]};
        nonzero += grad_output[i] != 0;
        sum += grad_output[i];
      }
      gradients.bias[o] += sum;
      const std::span<const Patch> active(patches.data(), nonzero);
      for (size_t c = 0; c < layer.in; c += lanes) {
        add_filter_gradient(active, image, c, &grad_filters[packed(o, c, 0)]);
        if (gradients.images != nullptr) add_image_gradient(active, &filters[packed(o, c, 0)], c, grad_image);
      }
    }
    if (gradients.images != nullptr) grad_image.flush(gradients.images, n);
  }
  for_each_weight(layer,
                  [&](size_t index, auto... at) { gradients.filters[index] = grad_filters[packed(at...)]; });
}

}  // namespace tacit::torch::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tacit::torch {

HWY_EXPORT(forward_pass);
HWY_EXPORT(backward_pass);

void conv_pool_forward(const ConvPool& layer, const float* bias, float* output, float* argmax) {
  HWY_DYNAMIC_DISPATCH(forward_pass)(layer, bias, output, argmax);
}

void conv_pool_backward(const ConvPool& layer, const float* grad_output, const float* argmax,
                        const ConvPoolGradients& gradients) {
  HWY_DYNAMIC_DISPATCH(backward_pass)(layer, grad_output, argmax, gradients);
}

}  // namespace tacit::torch
#endif
