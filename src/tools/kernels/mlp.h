// A multilayer perceptron with ReLU activations, a softmax loss and a hand-written backward pass.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "kernels/buffer.h"

namespace tacit {

// A linear layer. Its parameters are the row-major in x out weights followed by the biases.
struct Layer {
  std::size_t in, out, offset;

  [[nodiscard]] std::size_t biases() const { return offset + in * out; }
};

// Returns the layers of an MLP whose widths run from the input to the output.
std::vector<Layer> make_layers(const std::vector<std::size_t>& widths);

// A forward and backward pass over at most `batch` samples. Uses caller-owned memory and never allocates.
class MlpPass {
 public:
  MlpPass(std::span<const Layer> layers, std::size_t batch, std::span<std::byte> memory);
  // Returns the size of the memory that the constructor requires.
  static std::size_t bytes(std::span<const Layer> layers, std::size_t batch);

  // Returns the storage for input sample i.
  [[nodiscard]] Vec input(std::size_t i) { return activations(0).subspan(i * layers_[0].in, layers_[0].in); }

  // Returns the logits of the first `size` samples. The caller may overwrite them.
  Vec forward(ConstVec x, std::size_t size);

  // Computes `gradient`. The caller must have replaced the logits with the gradient of the loss with respect
  // to them.
  void backward(ConstVec x, std::size_t size, Vec gradient);

 private:
  [[nodiscard]] Vec activations(std::size_t layer) const;
  void add_biases(std::size_t layer, ConstVec x, std::size_t size) const;
  void backward_input(std::size_t layer, ConstVec x, std::size_t size);

  std::span<const Layer> layers_;
  std::size_t batch_;
  Vec values_, transposed_, grad_input_;
};

// Returns the cross-entropy loss and replaces `logits` with its gradient, softmax - onehot(label).
double softmax_loss(Vec logits, std::size_t label);

}  // namespace tacit
