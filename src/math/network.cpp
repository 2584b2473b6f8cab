#include "math/network.h"

#include <algorithm>
#include <cassert>
#include <cmath>

#include "math/losses.h"
#include "math/product.h"

namespace tacit {
namespace {

std::size_t values(std::span<const Layer> layers, std::size_t batch) {
  std::size_t each = layers[0].in;
  for (const Layer& layer : layers) each += layer.out;
  return each * batch;
}

std::size_t most_weights(std::span<const Layer> layers) {
  std::size_t most = 0;
  for (const Layer& layer : layers) most = std::max(most, layer.in * layer.out);
  return most;
}

std::size_t widest_input(std::span<const Layer> layers) {
  std::size_t widest = 0;
  for (const Layer& layer : layers) widest = std::max(widest, layer.in);
  return widest;
}

}  // namespace

std::vector<Layer> layers_of(const std::vector<std::size_t>& widths) {
  std::vector<Layer> layers;
  std::size_t offset = 0;
  for (std::size_t k = 0; k + 1 < widths.size(); ++k) {
    layers.push_back({widths[k], widths[k + 1], offset});
    offset += (widths[k] + 1) * widths[k + 1];
  }
  return layers;
}

std::size_t Pass::bytes(std::span<const Layer> layers, std::size_t batch) {
  return (values(layers, batch) + most_weights(layers) + widest_input(layers) * batch) * sizeof(float);
}

Pass::Pass(std::span<const Layer> layers, std::size_t batch, std::span<std::byte> memory)
    : layers_(layers), batch_(batch) {
  assert(memory.size() >= bytes(layers, batch));
  auto* begin = reinterpret_cast<float*>(memory.data());
  values_ = {begin, values(layers, batch)};
  transposed_ = {begin + values_.size(), most_weights(layers)};
  pulled_ = {transposed_.data() + transposed_.size(), widest_input(layers) * batch};
}

// The inputs of all layers are stored consecutively, followed by the logits.
Vec Pass::into(std::size_t layer) const {
  std::size_t before = 0;
  for (std::size_t k = 0; k < layer; ++k) before += layers_[k].in;
  const std::size_t width = layer < layers_.size() ? layers_[layer].in : layers_.back().out;
  return values_.subspan(before * batch_, width * batch_);
}

Vec Pass::forward(ConstVec x, std::size_t size) {
  for (std::size_t k = 0; k < layers_.size(); ++k) {
    const Layer& layer = layers_[k];
    kernels::product({size, layer.in, layer.out}, {into(k).data(), layer.in, 1}, x.data() + layer.offset,
                     into(k + 1).data());
    add_biases(k, x, size);
  }
  return into(layers_.size()).first(size * layers_.back().out);
}

void Pass::add_biases(std::size_t layer, ConstVec x, std::size_t size) const {
  const Vec out = into(layer + 1);
  const std::size_t width = layers_[layer].out;
  const ConstVec biases = x.subspan(layers_[layer].biases(), width);
  for (std::size_t i = 0; i < size; ++i) {
    for (std::size_t j = 0; j < width; ++j) out[i * width + j] += biases[j];
  }
  if (layer + 1 == layers_.size()) return;
  // This argument order propagates NaN.
  for (float& value : out.first(size * width)) value = std::max(value, 0.0F);
}

void Pass::backward(ConstVec x, std::size_t size, Vec gradient) {
  for (std::size_t k = layers_.size(); k-- > 0;) {
    const Layer& layer = layers_[k];
    const ConstVec slopes = into(k + 1);
    kernels::product({layer.in, size, layer.out}, {into(k).data(), 1, layer.in}, slopes.data(),
                     gradient.data() + layer.offset);
    const Vec biases = gradient.subspan(layer.biases(), layer.out);
    std::fill(biases.begin(), biases.end(), 0.0F);
    for (std::size_t i = 0; i < size; ++i) {
      for (std::size_t j = 0; j < layer.out; ++j) biases[j] += slopes[i * layer.out + j];
    }
    if (k > 0) pull_back(k, x, size);
  }
}

// Computes the gradient with respect to a layer's input: grad_output * W^T, masked by the ReLU.
void Pass::pull_back(std::size_t layer, ConstVec x, std::size_t size) {
  const auto [in, out, offset] = layers_[layer];
  for (std::size_t i = 0; i < in; ++i) {
    for (std::size_t j = 0; j < out; ++j) transposed_[j * in + i] = x[offset + i * out + j];
  }
  kernels::product({size, out, in}, {into(layer + 1).data(), out, 1}, transposed_.data(), pulled_.data());
  const Vec below = into(layer);
  for (std::size_t i = 0; i < size * in; ++i) {
    const float slope = pulled_[i];
    below[i] = below[i] > 0 ? slope : 0.0F;
  }
}

double softmax_loss(Vec said, std::size_t label) {
  const float top = *std::max_element(said.begin(), said.end());
  for (float& value : said) value -= top;
  const double chosen = said[label];
  kernels::exponential(said.data(), said.size());
  float sum = 0;
  for (const float value : said) sum += value;
  for (float& value : said) value /= sum;
  said[label] -= 1.0F;
  return std::log(static_cast<double>(sum)) - chosen;
}

}  // namespace tacit
