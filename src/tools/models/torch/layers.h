// Layers for building models. Tensor names follow the corresponding PyTorch modules.
#pragma once

#include <functional>

#include "models/torch/weights.h"

namespace tacit::torch {

// The state of one forward pass.
struct ForwardContext {
  bool training = true;
  double dropout = 0;
  Key key{0};  // each dropout layer derives its own key from this
  std::uint64_t dropout_calls = 0;
};

// Some oneDNN releases compute wrong convolution gradients on some processors. Evaluates `gradient` with and
// without oneDNN. If the results differ, leaves oneDNN disabled and returns a warning; otherwise returns "".
const char* check_convolutions(const std::function<at::Tensor()>& gradient);
// Runs check_convolutions on a small convolution, once per process.
const char* convolution_warning();

inline const at::Tensor no_bias;

class Linear {
 public:
  Linear(Weights& weights, const std::string& name, std::int64_t in, std::int64_t out, bool has_bias = true)
      : matrix_(weights.matrix(name + ".weight", {out, in})),
        bias_(has_bias ? weights.vector(name + ".bias", out, 0) : no_bias) {}
  at::Tensor operator()(const at::Tensor& x) const { return at::linear(x, matrix_, bias_); }

 private:
  const at::Tensor &matrix_, &bias_;
};

// Returns max_pool2d(conv2d(x, filters, bias, 1, 1), 2) for contiguous 3 x 3 filters, with a fused kernel if
// possible.
at::Tensor conv_pool(const at::Tensor& x, const at::Tensor& filters, const at::Tensor& bias);

// A 3 x 3 convolution with padding 1.
class Convolution {
 public:
  struct Shape {
    std::int64_t in, out, stride = 1;
    bool has_bias = false;
  };
  Convolution(Weights& weights, const std::string& name, Shape shape)
      : matrix_(weights.matrix(name + ".weight", {shape.out, shape.in, 3, 3})),
        bias_(shape.has_bias ? weights.vector(name + ".bias", shape.out, 0) : no_bias),
        stride_(shape.stride) {
    convolution_warning();
  }
  at::Tensor operator()(const at::Tensor& x) const { return at::conv2d(x, matrix_, bias_, stride_, 1); }
  // Also applies 2 x 2 max pooling. The stride must be 1.
  [[nodiscard]] at::Tensor pooled(const at::Tensor& x) const { return conv_pool(x, matrix_, bias_); }

 private:
  const at::Tensor &matrix_, &bias_;
  std::int64_t stride_;
};

// Normalizes each channel with batch statistics in training and with running statistics in evaluation.
class BatchNorm {
 public:
  BatchNorm(Weights& weights, const std::string& name, std::int64_t size)
      : scale_(weights.vector(name + ".weight", size, 1)),
        shift_(weights.vector(name + ".bias", size, 0)),
        running_(weights.statistics(name, size)) {}
  at::Tensor operator()(const at::Tensor& x, const ForwardContext& context) const {
    constexpr double momentum = 0.1, epsilon = 1e-5;
    return at::batch_norm(x, scale_, shift_, running_.mean, running_.variance, context.training, momentum,
                          epsilon, false);
  }

 private:
  const at::Tensor &scale_, &shift_;
  const Weights::RunningStats& running_;
};

class LayerNorm {
 public:
  LayerNorm(Weights& weights, const std::string& name, std::int64_t size)
      : scale_(weights.vector(name + ".weight", size, 1)),
        shift_(weights.vector(name + ".bias", size, 0)),
        size_(size) {}
  at::Tensor operator()(const at::Tensor& x) const { return at::layer_norm(x, size_, scale_, shift_); }

 private:
  const at::Tensor &scale_, &shift_;
  std::int64_t size_;
};

// Applies inverted dropout during training.
at::Tensor dropout(const at::Tensor& x, ForwardContext& context);

}  // namespace tacit::torch
