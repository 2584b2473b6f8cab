#include "models/torch/layers.h"

#include <ATen/Parallel.h>
#include <torch/csrc/autograd/custom_function.h>

#include "models/torch/conv_pool.h"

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

struct ConvPoolFunction : ::torch::autograd::Function<ConvPoolFunction> {
  using Context = ::torch::autograd::AutogradContext;
  using Tensors = ::torch::autograd::variable_list;

  static ConvPool layer(const at::Tensor& x, const at::Tensor& filters) {
    const auto size = [](const at::Tensor& tensor, int dim) {
      return static_cast<std::size_t>(tensor.size(dim));
    };
    return {size(x, 0),       size(x, 2),          size(x, 3),         size(x, 1),
            size(filters, 0), x.data_ptr<float>(), !x.is_contiguous(), filters.data_ptr<float>()};
  }

  static at::Tensor forward(Context* context, const at::Tensor& x, const at::Tensor& filters,
                            const at::Tensor& bias) {
    at::Tensor output = at::empty({x.size(0), filters.size(0), x.size(2) / 2, x.size(3) / 2}, at::kFloat,
                                  at::MemoryFormat::ChannelsLast);
    const at::Tensor argmax = at::empty_like(output);
    conv_pool_forward(layer(x, filters), bias.data_ptr<float>(), output.data_ptr<float>(),
                      argmax.data_ptr<float>());
    context->save_for_backward({x, filters, argmax});
    return output;
  }

  static Tensors backward(Context* context, const Tensors& grad_outputs) {
    const Tensors saved = context->get_saved_variables();
    const at::Tensor &x = saved[0], &filters = saved[1], &argmax = saved[2];
    const at::Tensor grad_output = grad_outputs[0].contiguous(at::MemoryFormat::ChannelsLast);
    const at::Tensor grad_x =
        x.requires_grad() ? at::empty_like(x, {}, at::MemoryFormat::ChannelsLast) : at::Tensor();
    const at::Tensor grad_filters = at::empty_like(filters), grad_bias = at::empty(filters.size(0));
    conv_pool_backward(layer(x, filters), grad_output.data_ptr<float>(), argmax.data_ptr<float>(),
                       {grad_x.defined() ? grad_x.data_ptr<float>() : nullptr, grad_filters.data_ptr<float>(),
                        grad_bias.data_ptr<float>()});
    return {grad_x, grad_filters, grad_bias};
  }
};

}  // namespace

at::Tensor conv_pool(const at::Tensor& x, const at::Tensor& filters, const at::Tensor& bias) {
  TORCH_CHECK(filters.is_contiguous() && filters.sizes().slice(1).equals({x.size(1), 3, 3}));
  constexpr auto format =
      at::MemoryFormat::ChannelsLast;  // the only one in which LibTorch vectorizes pooling
  if (filters.size(0) % ConvPool::channel_block != 0 || at::get_num_threads() > 1 ||
      std::min(x.size(2), x.size(3)) < 2)
    return at::max_pool2d(at::conv2d(x.contiguous(format), filters, bias, 1, 1), 2);
  return ConvPoolFunction::apply(x.is_contiguous() ? x : x.contiguous(format), filters,
                                 bias.defined() ? bias : at::zeros(filters.size(0)));
}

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
