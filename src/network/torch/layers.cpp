#include "network/torch/layers.h"

namespace tacit::torch {
namespace {

// Returns the input gradient of two convolutions whose channel count does not fill a SIMD vector.
at::Tensor gradient_of_images() {
  const auto waves = [](at::IntArrayRef shape) {
    const at::Tensor places = at::arange(c10::multiply_integers(shape), at::kFloat);
    return (0.7 * places).sin().view(shape);
  };
  const at::Tensor images = waves({4, 3, 8, 8}).requires_grad_();
  const at::Tensor filters = waves({3, 3, 3, 3});
  at::conv2d(at::conv2d(images, filters, {}, 1, 1), filters, {}, 1, 1).square().sum().backward();
  return images.grad();
}

}  // namespace

const char* check_convolutions(const std::function<at::Tensor()>& gradient) {
  constexpr double most = 1e-3;  // relative error attributable to rounding
  at::Context& context = at::globalContext();
  if (!context.userEnabledMkldnn()) return "";
  const at::Tensor by_onednn = gradient();
  context.setUserEnabledMkldnn(false);
  const at::Tensor own = gradient();
  if ((by_onednn - own).norm().item<double>() <= most * own.norm().item<double>()) {
    context.setUserEnabledMkldnn(true);
    return "";
  }
  return "oneDNN computes wrong convolution gradients on this processor, which affects all PyTorch programs. tacit has disabled it, so convolutions are slower; try another oneDNN release or set ONEDNN_MAX_CPU_ISA=AVX";
}

const char* convolution_fault() {
  static const char* const fault = check_convolutions(gradient_of_images);
  return fault;
}

at::Tensor dropout(const at::Tensor& x, Pass& pass) {
  if (!pass.learns || pass.dropout == 0) return x;
  const Key key = pass.key.at(pass.drops++);
  const at::Tensor kept = at::empty(x.sizes(), x.options().requires_grad(false));
  const std::span<float> values(kept.data_ptr<float>(), static_cast<std::size_t>(kept.numel()));
  const auto threshold = static_cast<std::uint32_t>(pass.dropout * 0x1p16);
  const auto scale = static_cast<float>(1 / (1 - threshold * 0x1p-16));
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = key.bits16(i) < threshold ? 0 : scale;
  return x * kept;
}

}  // namespace tacit::torch
