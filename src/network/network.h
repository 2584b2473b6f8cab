// Neural networks: the seam between tasks, which know data, and a library that differentiates.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/key.h"
#include "math/model_buffers.h"

namespace tacit {

// Which network, and how large. What a kind has no use for stays as it is.
struct Architecture {
  std::string kind;                                 // "resnet20"
  std::size_t channels = 1, height = 1, width = 1;  // of an image
  std::size_t classes = 2;                          // of images; of text: words
  std::size_t layers = 1, hidden = 1, embedding = 1, heads = 1;
  std::size_t length = 1;  // tokens that are learnt from at once
  std::size_t batch = 1;   // examples at a time, at most
  double dropout = 0;
  double smoothing = 0;  // of labels
  int threads = 1;       // for the arithmetic; the bits depend on it
};

// One behind the other: images as floats, or sequences of tokens; a label for each image, or for each token.
struct Examples {
  std::size_t count = 0;
  std::span<const float> pixels;
  std::span<const std::int64_t> tokens;
  std::span<const std::int64_t> labels;
};

// Told while a gradient is computed: its numbers from `first` on are final.
using Complete = std::function<void(std::size_t first)>;

// Memory of a node: read, added to, and changed.
struct Model {
  ConstVec x;
  Vec gradient;
  Vec carried;
  const Complete* complete = nullptr;  // or nobody wants to know
};

// Sums over labels.
struct Evaluation {
  double loss = 0, correct = 0;
};

// Serves one thread at a time and any number of nodes: it works in their memory and keeps nothing.
class Network {
 public:
  virtual ~Network() = default;
  [[nodiscard]] virtual const Layout& layout() const = 0;
  [[nodiscard]] virtual Carried carried() const = 0;
  virtual void start(Key key, Vec x) const = 0;
  // The mean loss; adds `share` of its gradient. Dropout draws from the key.
  virtual double learn(const Examples& examples, const Model& model, double share, Key key) = 0;
  virtual Evaluation evaluate(const Examples& examples, const Model& model) = 0;
};

// Throws Error where this program has no library that differentiates.
std::unique_ptr<Network> make_network(const Architecture& architecture);
// The library and its version, or why there is none and how to get it.
std::string network_library();
bool has_networks();
// What the library computes wrongly on this machine, and what is done about it; empty: nothing was found.
std::string network_fault();

// What a module of networks exports, as `tacit_networks`. They live in one of their own, so that a program
// loads libtorch only when it trains a network.
struct NetworkModule {
  const char* version;  // of tacit
  const char* library;  // that differentiates
  std::unique_ptr<Network> (*make)(const Architecture& architecture);
  const char* (*fault)();  // of the library on this machine, and what is done about it; empty: none was found
};

}  // namespace tacit
