#include "models/torch/layers.h"

namespace tacit::torch {
namespace {

// Returns the input gradient of two convolutions whose channel count does not fill a SIMD vector.
at::Tensor input_gradient() {
  const auto waves = [](at::IntArrayRef shape) {
    const at::Tensor indices = at::arange(c10::multiply_integers(shape), at::kFloat);
    return (0.7 * indices).sin().view(shape);
  };
  const at::Tensor images = waves({4, 3, 8, 8}).requires_grad_();
  const at::Tensor filters = waves({3, 3, 3, 3});
  at::conv2d(at::conv2d(images, filters, {}, 1, 1), filters, {}, 1, 1).square().sum().backward();
  return images.grad();
}

}  // namespace

const char* check_convolutions(const std::function<at::Tensor()>& gradient) {
  constexpr double tolerance = 1e-3;  // relative error attributable to rounding
  at::Context& context = at::globalContext();
  if (!context.userEnabledMkldnn()) return "";
  const at::Tensor with_onednn = gradient();
  context.setUserEnabledMkldnn(false);
  const at::Tensor reference = gradient();
  if ((with_onednn - reference).norm().item<double>() <= tolerance * reference.norm().item<double>()) {
    context.setUserEnabledMkldnn(true);
    return "";
  }
  return "oneDNN computes wrong convolution gradients on this processor, which affects all PyTorch programs. "
         "tacit has disabled it, so convolutions are slower; try another oneDNN release or set "
         "ONEDNN_MAX_CPU_ISA=AVX";
}

const char* convolution_warning() {
  static const char* const warning = check_convolutions(input_gradient);
  return warning;
}

at::Tensor dropout(const at::Tensor& x, ForwardContext& context) {
  if (!context.training || context.dropout == 0) return x;
  const Key key = context.key.at(context.dropout_calls++);
  const at::Tensor mask = at::empty(x.sizes(), x.options().requires_grad(false));
  const std::span<float> values(mask.data_ptr<float>(), static_cast<std::size_t>(mask.numel()));
  const auto threshold = static_cast<std::uint32_t>(context.dropout * 0x1p16);
  const auto scale = static_cast<float>(1 / (1 - threshold * 0x1p-16));
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = key.bits16(i) < threshold ? 0 : scale;
  return x * mask;
}

}  // namespace tacit::torch
