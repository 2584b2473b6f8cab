#include <ATen/Parallel.h>
#include <ATen/core/grad_mode.h>
#include <dlfcn.h>
#include <fmt/format.h>
#include <malloc.h>
#include <torch/version.h>

#include <array>
#include <cmath>
#include <limits>
#include <optional>

#include "base/error.h"
#include "models/torch/layers.h"

namespace tacit::torch {
namespace {

// Sets the intra-op thread count of libtorch and OpenBLAS for the calling thread.
void set_threads(int threads) {
  thread_local int current = 0;
  if (current == threads) return;
  current = threads;
  at::set_num_threads(threads);
  using Set = void(int);
  if (auto* const set = reinterpret_cast<Set*>(dlsym(RTLD_DEFAULT, "openblas_set_num_threads"))) set(threads);
}

// Stops malloc from returning large blocks to the system. Every step allocates the same large tensors, and
// remapping them costs more than copying them.
void retain_freed_memory() {
#ifdef __GLIBC__
  constexpr int threshold = 1 << 30;
  mallopt(M_MMAP_THRESHOLD, threshold);
  mallopt(M_TRIM_THRESHOLD, threshold);
#endif
}

at::Tensor labels_of(const Examples& examples) {
  return at::from_blob(const_cast<std::int64_t*>(examples.labels.data()),
                       static_cast<std::int64_t>(examples.labels.size()), at::kLong);
}

std::int64_t to_int64(std::size_t size) {
  return static_cast<std::int64_t>(size);
}

// The base class of all libtorch models. Subclasses implement only the forward pass.
class TorchModel : public Model {
 public:
  explicit TorchModel(const Architecture& architecture) : architecture_(architecture) {
    retain_freed_memory();
  }

  const Layout& layout() const override { return weights_.layout(); }
  ModelBuffers buffers() const override { return {weights_.statistics(), recurrent_size()}; }
  void initialize(Key key, Vec x) const override { weights_.initialize(key, x); }

  double forward_backward(const Examples& examples, const ModelMemory& memory, double scale,
                          Key key) override {
    const at::Tensor output = run_forward(examples, memory, {true, architecture_.dropout, key});
    const at::Tensor loss = at::cross_entropy_loss(output, labels_of(examples), {}, at::Reduction::Mean,
                                                   Examples::no_label, architecture_.label_smoothing);
    (scale == 1 ? loss : loss * scale).backward();
    return loss.item<double>();
  }

  void evaluate(const Examples& examples, ConstVec x, Vec buffers, Score& score) override {
    const at::NoGradGuard no_grad;
    const at::Tensor output = run_forward(examples, {x, {}, buffers}, {false});
    const at::Tensor labels = labels_of(examples);
    const at::Tensor loss =
        at::cross_entropy_loss(output, labels, {}, at::Reduction::None, Examples::no_label).sum(at::kDouble);
    score.loss += loss.item<double>();
    score.correct += output.argmax(1).eq(labels).sum().item<double>();
    score.count += labels.ne(Examples::no_label).sum().item<double>();
  }

 protected:
  // Returns one row of logits per label. Reads and updates the recurrent `state`.
  virtual at::Tensor logits(const Examples& examples, Vec state, ForwardContext& context) = 0;
  [[nodiscard]] virtual std::size_t recurrent_size() const { return 0; }

  [[nodiscard]] std::int64_t hidden() const { return to_int64(architecture_.hidden); }
  [[nodiscard]] std::int64_t classes() const { return to_int64(architecture_.classes); }
  [[nodiscard]] at::Tensor images(const Examples& examples) const {
    return view(examples.pixels, {to_int64(examples.count), to_int64(architecture_.channels),
                                  to_int64(architecture_.height), to_int64(architecture_.width)});
  }
  [[nodiscard]] static at::Tensor tokens(const Examples& examples) {
    const std::int64_t count = to_int64(examples.count);
    return at::from_blob(const_cast<std::int64_t*>(examples.tokens.data()),
                         {count, to_int64(examples.tokens.size()) / count}, at::kLong);
  }

  const Architecture architecture_;
  Weights weights_;

 private:
  at::Tensor run_forward(const Examples& examples, const ModelMemory& memory, ForwardContext context) {
    set_threads(architecture_.threads);
    weights_.bind(memory);
    return logits(examples, memory.buffers.subspan(2 * weights_.statistics().size()), context);
  }
};

// A three-layer fully connected network.
class Fnn3 final : public TorchModel {
  using TorchModel::TorchModel;

  at::Tensor logits(const Examples& examples, Vec /*state*/, ForwardContext& /*context*/) override {
    const at::Tensor x = images(examples).flatten(1);
    return last_(at::relu(second_(at::relu(first_(x)))));
  }

  Linear first_{weights_, "fc1", to_int64(architecture_.channels* architecture_.height* architecture_.width),
                hidden()};
  Linear second_{weights_, "fc2", hidden(), hidden()};
  Linear last_{weights_, "fc3", hidden(), classes()};
};

// Two convolutions, each followed by 2 x 2 max pooling.
class Cnn final : public TorchModel {
  using TorchModel::TorchModel;

  at::Tensor logits(const Examples& examples, Vec /*state*/, ForwardContext& /*context*/) override {
    // Pooling commutes with ReLU, which then has less to do.
    const at::Tensor half = at::relu(first_.pooled(images(examples)));
    return last_(at::relu(second_.pooled(half)).flatten(1));
  }

  Convolution first_{weights_, "conv1", {to_int64(architecture_.channels), hidden(), 1, true}};
  Convolution second_{weights_, "conv2", {hidden(), 2 * hidden(), 1, true}};
  Linear last_{weights_, "fc", 2 * hidden() * to_int64(architecture_.height / 4 * (architecture_.width / 4)),
               classes()};
};

// Four convolutions with batch normalization. The image is halved early, which makes this the cheapest model
// that is accurate on CIFAR-10.
class Convnet final : public TorchModel {
 public:
  explicit Convnet(const Architecture& architecture) : TorchModel(architecture) {
    std::int64_t in = to_int64(architecture.channels);
    for (const int width : {1, 2, 4, 4}) {
      const std::size_t k = convs_.size();
      const std::int64_t out = width * hidden();
      convs_.emplace_back(weights_, fmt::format("blocks.{}.conv", k), Convolution::Shape{in, out});
      norms_.emplace_back(weights_, fmt::format("blocks.{}.bn", k), out);
      in = out;
    }
    last_.emplace(weights_, "fc", in, classes());
  }

 private:
  at::Tensor logits(const Examples& examples, Vec /*state*/, ForwardContext& context) override {
    at::Tensor x = images(examples);
    for (std::size_t k = 0; k < convs_.size(); ++k)
      x = at::relu(norms_[k](k < 3 ? convs_[k].pooled(x) : convs_[k](x), context));
    return (*last_)(x.mean({2, 3}));
  }

  std::vector<Convolution> convs_;
  std::vector<BatchNorm> norms_;
  std::optional<Linear> last_;
};

// Two convolutions with a shortcut. If the block downsamples, the shortcut subsamples its input and pads the
// extra channels with zeros.
class ResidualBlock {
 public:
  ResidualBlock(Weights& weights, const std::string& name, Convolution::Shape shape)
      : shape_(shape),
        first_(weights, name + ".conv1", shape),
        first_norm_(weights, name + ".bn1", shape.out),
        second_(weights, name + ".conv2", {shape.out, shape.out}),
        second_norm_(weights, name + ".bn2", shape.out) {}

  at::Tensor operator()(const at::Tensor& x, const ForwardContext& context) const {
    const at::Tensor inner = at::relu(first_norm_(first_(x), context));
    return at::relu(second_norm_(second_(inner), context) + shortcut(x));
  }

 private:
  [[nodiscard]] at::Tensor shortcut(const at::Tensor& x) const {
    if (shape_.stride == 1) return x;
    const std::int64_t missing = shape_.out - shape_.in;
    const at::Tensor subsampled = x.slice(2, 0, {}, shape_.stride).slice(3, 0, {}, shape_.stride);
    return at::constant_pad_nd(subsampled, {0, 0, 0, 0, missing / 2, missing - missing / 2});
  }

  Convolution::Shape shape_;
  Convolution first_;
  BatchNorm first_norm_;
  Convolution second_;
  BatchNorm second_norm_;
};

// He, Zhang, Ren and Sun 2015, CIFAR variant.
class Resnet20 final : public TorchModel {
 public:
  explicit Resnet20(const Architecture& architecture) : TorchModel(architecture) {
    std::int64_t in = hidden();
    for (std::int64_t stage = 0; stage < 3; ++stage) {
      for (int block = 0; block < 3; ++block) {
        const std::int64_t out = hidden() << stage;
        blocks_.emplace_back(weights_, fmt::format("layer{}.{}", stage + 1, block),
                             Convolution::Shape{in, out, out > in ? 2 : 1});
        in = out;
      }
    }
    last_.emplace(weights_, "fc", in, classes());
  }

 private:
  at::Tensor logits(const Examples& examples, Vec /*state*/, ForwardContext& context) override {
    at::Tensor x = at::relu(norm_(first_(images(examples)), context));
    for (const ResidualBlock& block : blocks_) x = block(x, context);
    return (*last_)(x.mean({2, 3}));
  }

  Convolution first_{weights_, "conv1", {to_int64(architecture_.channels), hidden()}};
  BatchNorm norm_{weights_, "bn1", hidden()};
  std::vector<ResidualBlock> blocks_;
  std::optional<Linear> last_;
};

// Simonyan and Zisserman 2014, in the usual CIFAR variant with batch normalization and a single linear
// classifier.
class Vgg16 final : public TorchModel {
 public:
  explicit Vgg16(const Architecture& architecture) : TorchModel(architecture) {
    std::int64_t in = to_int64(architecture.channels);
    int index = 0;  // in PyTorch's nn.Sequential: conv, norm and ReLU take three slots, pooling one
    for (const int width : {1, 1, 0, 2, 2, 0, 4, 4, 4, 0, 8, 8, 8, 0, 8, 8, 8, 0}) {
      Step& step = steps_.emplace_back();
      if (width == 0) {
        ++index;
        continue;
      }
      const std::int64_t out = hidden() * width;
      step.conv.emplace(weights_, fmt::format("features.{}", index), Convolution::Shape{in, out, 1, true});
      step.norm.emplace(weights_, fmt::format("features.{}", index + 1), out);
      in = out;
      index += 3;
    }
    last_.emplace(weights_, "classifier", in, classes());
  }

 private:
  at::Tensor logits(const Examples& examples, Vec /*state*/, ForwardContext& context) override {
    at::Tensor x = images(examples);
    for (const auto& [conv, norm] : steps_) {
      x = conv ? at::relu((*norm)((*conv)(x), context)) : at::max_pool2d(x, 2);
    }
    return (*last_)(x.flatten(1));
  }

  // A step without a convolution is max pooling.
  struct Step {
    std::optional<Convolution> conv;
    std::optional<BatchNorm> norm;
  };
  std::vector<Step> steps_;
  std::optional<Linear> last_;
};

// A language model trained with truncated backpropagation through time: the hidden state carries over between
// batches. Dropout is applied only between layers (Zaremba, Sutskever and Vinyals 2014).
class Lstm final : public TorchModel {
 public:
  explicit Lstm(const Architecture& architecture) : TorchModel(architecture) {
    for (std::size_t layer = 0; layer < architecture.layers; ++layer) {
      const std::string name = fmt::format("rnn.{}.", layer);
      layers_.push_back(
          {&weights_.matrix(name + "weight_ih_l0", {4 * hidden(), layer == 0 ? embedding() : hidden()}),
           &weights_.matrix(name + "weight_hh_l0", {4 * hidden(), hidden()}),
           &weights_.vector(name + "bias_ih_l0", 4 * hidden(), 0),
           &weights_.vector(name + "bias_hh_l0", 4 * hidden(), 0)});
    }
    last_.emplace(weights_, "decoder", hidden(), classes());
  }

 private:
  using Layer = std::array<const at::Tensor*, 4>;

  [[nodiscard]] std::int64_t embedding() const { return to_int64(architecture_.embedding); }
  std::size_t recurrent_size() const override {
    return 2 * architecture_.layers * architecture_.batch * architecture_.hidden;
  }

  at::Tensor logits(const Examples& examples, Vec state, ForwardContext& context) override {
    at::Tensor x = dropout(at::embedding(embedding_, tokens(examples)), context);
    const std::size_t state_size = architecture_.batch * architecture_.hidden;
    for (std::size_t layer = 0; layer < layers_.size(); ++layer) {
      const Vec both = state.subspan(2 * layer * state_size, 2 * state_size);
      x = dropout(run_layer(layers_[layer], x, both.first(state_size), both.last(state_size)), context);
    }
    return (*last_)(x).flatten(0, 1);
  }

  at::Tensor run_layer(const Layer& layer, const at::Tensor& x, Vec output, Vec cell) {
    const std::int64_t shape[] = {1, x.size(0), hidden()};
    const std::size_t used = x.size(0) * architecture_.hidden;
    at::Tensor hidden_state[] = {view(output.first(used), shape), view(cell.first(used), shape)};
    const at::Tensor matrices[] = {*layer[0], *layer[1], *layer[2], *layer[3]};
    const auto [out, last_output, last_cell] = at::lstm(x, {hidden_state[0].clone(), hidden_state[1].clone()},
                                                        matrices, true, 1, 0, false, false, true);
    const at::NoGradGuard no_grad;
    hidden_state[0].copy_(last_output);
    hidden_state[1].copy_(last_cell);
    return out;
  }

  const at::Tensor& embedding_ = weights_.embedding("encoder.weight", {classes(), embedding()}, 0.1);
  std::vector<Layer> layers_;
  std::optional<Linear> last_;
};

// Self-attention followed by a two-layer MLP, each with a residual connection.
class TransformerLayer {
 public:
  TransformerLayer(Weights& weights, const std::string& name, std::int64_t width, std::int64_t heads)
      : heads_(heads),
        first_norm_(weights, name + ".ln1", width),
        qkv_(weights, name + ".qkv", width, 3 * width),
        projection_(weights, name + ".proj", width, width),
        second_norm_(weights, name + ".ln2", width),
        up_(weights, name + ".fc1", width, 4 * width),
        down_(weights, name + ".fc2", 4 * width, width) {}

  // `x` has one row per token. `attention_mask` is added to the attention scores of each sequence.
  at::Tensor operator()(at::Tensor x, const at::Tensor& attention_mask, ForwardContext& context) const {
    x = x + dropout(projection_(attend(first_norm_(x), attention_mask)), context);
    return x + dropout(down_(at::gelu(up_(second_norm_(x)))), context);
  }

 private:
  [[nodiscard]] at::Tensor attend(const at::Tensor& x, const at::Tensor& attention_mask) const {
    const std::int64_t length = attention_mask.size(0), head_size = x.size(1) / heads_;
    const at::Tensor by_head = qkv_(x).view({-1, length, 3, heads_, head_size}).permute({2, 0, 3, 1, 4});
    const std::vector<at::Tensor> qkv = by_head.flatten(1, 2).unbind();
    const double scale = 1 / std::sqrt(static_cast<double>(head_size));
    const at::Tensor scores = at::baddbmm(attention_mask, qkv[0], qkv[1].transpose(1, 2), 1, scale);
    const at::Tensor mixed = at::bmm(scores.softmax(-1), qkv[2]);
    return mixed.view({-1, heads_, length, head_size}).transpose(1, 2).reshape_as(x);
  }

  std::int64_t heads_;
  LayerNorm first_norm_;
  Linear qkv_, projection_;
  LayerNorm second_norm_;
  Linear up_, down_;
};

// A small GPT or, if is_masked(), a BERT. Both normalize before each sublayer.
class Transformer final : public TorchModel {
 public:
  explicit Transformer(const Architecture& architecture) : TorchModel(architecture) {
    for (std::size_t layer = 0; layer < architecture.layers; ++layer) {
      layers_.emplace_back(weights_, fmt::format("blocks.{}", layer), hidden(), to_int64(architecture.heads));
    }
    norm_.emplace(weights_, "ln", hidden());
    last_.emplace(weights_, "head", hidden(), classes(), false);
  }

 private:
  at::Tensor logits(const Examples& examples, Vec /*state*/, ForwardContext& context) override {
    const at::Tensor input = tokens(examples);
    const std::int64_t length = input.size(1);
    const float future = architecture_.is_masked() ? 0 : -std::numeric_limits<float>::infinity();
    const at::Tensor attention_mask = at::full({length, length}, future).triu(1);
    const at::Tensor embedded = at::embedding(embedding_, input) + positions_.slice(0, 0, length);
    at::Tensor x = dropout(embedded.flatten(0, 1), context);
    for (const TransformerLayer& layer : layers_) x = layer(x, attention_mask, context);
    return (*last_)((*norm_)(x));
  }

  const at::Tensor& embedding_ =
      weights_.embedding("tokens.weight", {classes() + (architecture_.is_masked() ? 1 : 0), hidden()}, 0.02);
  const at::Tensor& positions_ =
      weights_.embedding("positions.weight", {to_int64(architecture_.length), hidden()}, 0.02);
  std::vector<TransformerLayer> layers_;
  std::optional<LayerNorm> norm_;
  std::optional<Linear> last_;
};

// To add a model, define its class above, list it here, and register a task for it.
std::unique_ptr<Model> make_kind(const Architecture& architecture) {
  if (architecture.kind == "fnn3") return std::make_unique<Fnn3>(architecture);
  if (architecture.kind == "cnn") return std::make_unique<Cnn>(architecture);
  if (architecture.kind == "convnet") return std::make_unique<Convnet>(architecture);
  if (architecture.kind == "resnet20") return std::make_unique<Resnet20>(architecture);
  if (architecture.kind == "vgg16") return std::make_unique<Vgg16>(architecture);
  if (architecture.kind == "lstm") return std::make_unique<Lstm>(architecture);
  if (architecture.kind == "transformer" || architecture.kind == "bert")
    return std::make_unique<Transformer>(architecture);
  fail("unknown model '{}'", architecture.kind);
}

}  // namespace
}  // namespace tacit::torch

extern "C" {
extern const tacit::ModelModule tacit_models;
const tacit::ModelModule tacit_models = {TACIT_VERSION, "libtorch " TORCH_VERSION, tacit::torch::make_kind,
                                         tacit::torch::convolution_warning};
}
