// The interface between tasks, which provide data, and the autograd library that implements neural networks.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/key.h"
#include "kernels/model_buffers.h"

namespace tacit {

// A model's kind and dimensions. Fields that do not apply to a kind are ignored.
struct Architecture {
  std::string kind;                                 // e.g. "resnet20"
  std::size_t channels = 1, height = 1, width = 1;  // image dimensions
  std::size_t classes = 2;                          // vocabulary size for text
  std::size_t layers = 1, hidden = 1, embedding = 1, heads = 1;
  std::size_t length = 1;  // sequence length in tokens
  std::size_t batch = 1;   // maximum batch size
  double dropout = 0;
  double label_smoothing = 0;
  int threads = 1;  // intra-op threads; results depend bitwise on this

  // Returns whether the model predicts masked tokens instead of the next ones. The mask's ID is `classes`.
  [[nodiscard]] bool is_masked() const { return kind == "bert"; }
};

// A contiguous batch of float images or token sequences, with one label per image or token.
struct Examples {
  static constexpr std::int64_t no_label = -100;  // for a token that does not count toward the loss

  std::size_t count = 0;
  std::span<const float> pixels;
  std::span<const std::int64_t> tokens;
  std::span<const std::int64_t> labels;
};

// Called during the backward pass when the gradient elements from `first` onward are final.
using GradientReadyCallback = std::function<void(std::size_t first)>;

// A node's memory for one pass. The model reads `x`, accumulates into `gradient` and updates `buffers`.
struct ModelMemory {
  ConstVec x;
  Vec gradient;
  Vec buffers;
  const GradientReadyCallback* on_gradient_ready = nullptr;  // may be null
};

// Sums over evaluation samples.
struct Score {
  double loss = 0;
  double correct = 0;  // 0 if the task has no accuracy
  double count = 0;
};

// A neural network that operates on the caller's memory and keeps no state, so one instance can serve many
// nodes. Not thread-safe.
class Model {
 public:
  virtual ~Model() = default;
  [[nodiscard]] virtual const Layout& layout() const = 0;
  [[nodiscard]] virtual ModelBuffers buffers() const = 0;
  virtual void initialize(Key key, Vec x) const = 0;
  // Returns the mean loss and adds `scale` times its gradient to the gradient buffer. `key` seeds dropout.
  virtual double forward_backward(const Examples& examples, const ModelMemory& memory, double scale,
                                  Key key) = 0;
  // Adds the batch to `score`.
  virtual void evaluate(const Examples& examples, ConstVec x, Vec buffers, Score& score) = 0;
};

// Throws RuntimeError if the libtorch module is unavailable.
std::unique_ptr<Model> make_model(const Architecture& architecture);
// Returns the autograd library and its version, or why it is unavailable and how to install it.
std::string model_library();
bool has_model_library();
// Describes a numerical bug found in the library on this machine and the workaround in use. Empty if there is
// none.
std::string model_library_warning();

// The interface that the model module exports as `tacit_models`. Models live in a separate shared library
// so that libtorch is loaded only when needed.
struct ModelModule {
  const char* version;  // tacit version
  const char* library;  // autograd library and version
  std::unique_ptr<Model> (*make)(const Architecture& architecture);
  const char* (*warning)();  // see model_library_warning()
};

}  // namespace tacit
