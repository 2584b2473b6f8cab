#include "kernels/mlp.h"

#include <algorithm>
#include <cassert>
#include <cmath>

#include "kernels/losses.h"
#include "kernels/matmul.h"

namespace tacit {
namespace {

// The sizes in floats of the three buffers of a pass.
struct BufferSizes {
  std::size_t values, transposed = 0, grad_input = 0;
};

BufferSizes buffer_sizes(std::span<const Layer> layers, std::size_t batch) {
  BufferSizes sizes{layers[0].in * batch};
  for (const Layer& layer : layers) {
    sizes.values += layer.out * batch;
    sizes.transposed = std::max(sizes.transposed, layer.in * layer.out);
    sizes.grad_input = std::max(sizes.grad_input, layer.in * batch);
  }
  return sizes;
}

}  // namespace

std::vector<Layer> make_layers(const std::vector<std::size_t>& widths) {
  std::vector<Layer> layers;
  std::size_t offset = 0;
  for (std::size_t k = 0; k + 1 < widths.size(); ++k) {
    layers.push_back({widths[k], widths[k + 1], offset});
    offset += (widths[k] + 1) * widths[k + 1];
  }
  return layers;
}

std::size_t MlpPass::bytes(std::span<const Layer> layers, std::size_t batch) {
  const BufferSizes sizes = buffer_sizes(layers, batch);
  return (sizes.values + sizes.transposed + sizes.grad_input) * sizeof(float);
}

MlpPass::MlpPass(std::span<const Layer> layers, std::size_t batch, std::span<std::byte> memory)
    : layers_(layers), batch_(batch) {
  assert(memory.size() >= bytes(layers, batch));
  const BufferSizes sizes = buffer_sizes(layers, batch);
  values_ = {reinterpret_cast<float*>(memory.data()), sizes.values};
  transposed_ = {values_.data() + sizes.values, sizes.transposed};
  grad_input_ = {transposed_.data() + sizes.transposed, sizes.grad_input};
}

// The inputs of all layers are stored consecutively, followed by the logits.
Vec MlpPass::activations(std::size_t layer) const {
  std::size_t before = 0;
  for (std::size_t k = 0; k < layer; ++k) before += layers_[k].in;
  const std::size_t width = layer < layers_.size() ? layers_[layer].in : layers_.back().out;
  return values_.subspan(before * batch_, width * batch_);
}

Vec MlpPass::forward(ConstVec x, std::size_t size) {
  for (std::size_t k = 0; k < layers_.size(); ++k) {
    const Layer& layer = layers_[k];
    kernels::matmul({size, layer.in, layer.out}, {activations(k).data(), layer.in, 1},
                    x.data() + layer.offset, activations(k + 1).data());
    add_biases(k, x, size);
  }
  return activations(layers_.size()).first(size * layers_.back().out);
}

void MlpPass::add_biases(std::size_t layer, ConstVec x, std::size_t size) const {
  const Vec out = activations(layer + 1);
  const std::size_t width = layers_[layer].out;
  const ConstVec biases = x.subspan(layers_[layer].biases(), width);
  for (std::size_t i = 0; i < size; ++i) {
    for (std::size_t j = 0; j < width; ++j) out[i * width + j] += biases[j];
  }
  if (layer + 1 == layers_.size()) return;
  // This argument order propagates NaN.
  for (float& value : out.first(size * width)) value = std::max(value, 0.0F);
}

void MlpPass::backward(ConstVec x, std::size_t size, Vec gradient) {
  for (std::size_t k = layers_.size(); k-- > 0;) {
    const Layer& layer = layers_[k];
    const ConstVec grad_output = activations(k + 1);
    kernels::matmul({layer.in, size, layer.out}, {activations(k).data(), 1, layer.in}, grad_output.data(),
                    gradient.data() + layer.offset);
    const Vec biases = gradient.subspan(layer.biases(), layer.out);
    std::fill(biases.begin(), biases.end(), 0.0F);
    for (std::size_t i = 0; i < size; ++i) {
      for (std::size_t j = 0; j < layer.out; ++j) biases[j] += grad_output[i * layer.out + j];
    }
    if (k > 0) backward_input(k, x, size);
  }
}

// Computes the gradient with respect to a layer's input: grad_output * W^T, masked by the ReLU.
void MlpPass::backward_input(std::size_t layer, ConstVec x, std::size_t size) {
  const auto [in, out, offset] = layers_[layer];
  for (std::size_t i = 0; i < in; ++i) {
    for (std::size_t j = 0; j < out; ++j) transposed_[j * in + i] = x[offset + i * out + j];
  }
  kernels::matmul({size, out, in}, {activations(layer + 1).data(), out, 1}, transposed_.data(),
                  grad_input_.data());
  const Vec layer_input = activations(layer);
  for (std::size_t i = 0; i < size * in; ++i) {
    const float grad = grad_input_[i];
    layer_input[i] = layer_input[i] > 0 ? grad : 0.0F;
  }
}

double softmax_loss(Vec logits, std::size_t label) {
  const float max_logit = *std::max_element(logits.begin(), logits.end());
  for (float& value : logits) value -= max_logit;
  const double label_logit = logits[label];
  kernels::exponential(logits.data(), logits.size());
  float sum = 0;
  for (const float value : logits) sum += value;
  for (float& value : logits) value /= sum;
  logits[label] -= 1.0F;
  return std::log(static_cast<double>(sum)) - label_logit;
}

}  // namespace tacit
