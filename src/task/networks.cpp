#include <algorithm>
#include <cmath>
#include <memory>
#include <mutex>

#include "data/images.h"
#include "data/order.h"
#include "data/partition.h"
#include "data/texts.h"
#include "task/task.h"

// Tasks that train libtorch models.
namespace tacit::task {
namespace {

// A thread-safe pool of model instances, each used by one thread at a time.
class NetworkPool {
 public:
  explicit NetworkPool(Architecture architecture) : architecture_(std::move(architecture)) {}

  // A deleter that returns the model to its pool.
  struct GiveBack {
    NetworkPool* pool;
    void operator()(Network* network) const { pool->keep(std::unique_ptr<Network>(network)); }
  };
  using Taken = std::unique_ptr<Network, GiveBack>;

  // Returns a model for exclusive use until the lease is destroyed.
  Taken take() {
    const std::lock_guard lock(mutex_);
    if (idle_.empty()) return {make_network(architecture_).release(), {this}};
    Taken network(idle_.back().release(), {this});
    idle_.pop_back();
    return network;
  }

  [[nodiscard]] const Architecture& architecture() const { return architecture_; }

 private:
  void keep(std::unique_ptr<Network> network) {
    const std::lock_guard lock(mutex_);
    idle_.push_back(std::move(network));
  }

  const Architecture architecture_;
  std::mutex mutex_;
  std::vector<std::unique_ptr<Network>> idle_;
};

// Shares a dataset while any ShardedTask still uses it, so that a membership change reshards it without
// reloading.
template <class Data>
class DataCache {
 public:
  template <class Load>
  std::shared_ptr<const Data> of(Key key, const Load& load) {
    const std::lock_guard lock(mutex_);
    std::shared_ptr<const Data> data = key == key_ ? data_.lock() : nullptr;
    if (!data) data_ = data = std::make_shared<const Data>(load());
    key_ = key;
    return data;
  }

 private:
  std::mutex mutex_;
  Key key_{0};
  std::weak_ptr<const Data> data_;
};

// The resources shared by all ShardedTask instances of a task.
template <class Data>
struct Shared {
  std::shared_ptr<NetworkPool> networks;
  std::shared_ptr<const Data> data;
};

class NetworkTask : public Task {
 public:
  Layout layout() const final { return networks()->take()->layout(); }
  Carried carried() const final { return networks()->take()->carried(); }
  void start(Key key, Vec x) const final { networks()->take()->start(key.at(Purpose::start), x); }
  bool tells_gradients() const final { return true; }
  bool has_accuracy() const final { return true; }

 private:
  [[nodiscard]] virtual std::shared_ptr<NetworkPool> networks() const = 0;
};

struct ImageSettings {
  std::shared_ptr<const data::ImageSource> source;
  std::shared_ptr<const data::Partition> partition;
  std::size_t batch = 32, pieces = 1, evaluated = 0;
  bool augment = false;
};

constexpr std::int64_t farthest = 4;  // pixels, for augmentation

// A view of scratch memory as an image batch.
struct ImageBatch {
  std::span<float> pixels;
  std::span<std::int64_t> labels;

  static std::size_t bytes(std::size_t images, std::size_t pixels) {
    return images * (sizeof(std::int64_t) + pixels * sizeof(float));
  }
  ImageBatch(std::span<std::byte> memory, std::size_t images, std::size_t each)
      : pixels(reinterpret_cast<float*>(memory.data() + images * sizeof(std::int64_t)), images * each),
        labels(reinterpret_cast<std::int64_t*>(memory.data()), images) {}
};

struct ImageData {
  struct Scale {
    float mean, factor;
  };

  ImageData(const data::ImageSource& source, Key key) : shape(source.shape()), sets(source.load(key)) {
    for (std::size_t channel = 0; channel < shape.channels; ++channel) scales.push_back(scale_of(channel));
  }

  // Returns the scale that normalizes a channel of the training images to mean 0 and variance 1.
  [[nodiscard]] Scale scale_of(std::size_t channel) const {
    double sum = 0, squares = 0;
    for (std::size_t i = 0; i < sets.train.size(); ++i) {
      const std::uint8_t* const plane =
          sets.train.pixels.data() + i * shape.pixels() + channel * shape.plane();
      long one = 0, square = 0;
      for (std::size_t k = 0; k < shape.plane(); ++k) {
        one += plane[k];
        square += plane[k] * plane[k];
      }
      sum += static_cast<double>(one);
      squares += static_cast<double>(square);
    }
    const double count = static_cast<double>(sets.train.size() * shape.plane()), mean = sum / count;
    return {static_cast<float>(mean),
            static_cast<float>(1 / std::sqrt(std::max(1.0, squares / count - mean * mean)))};
  }

  data::ImageShape shape;
  data::ImageSets sets;
  std::vector<Scale> scales;  // per channel
};

class ImageWork final : public Work {
 public:
  ImageWork(const ImageSettings& settings, Shared<ImageData> shared, int nodes, Key run)
      : settings_(settings),
        shape_(settings.source->shape()),
        networks_(std::move(shared.networks)),
        run_(run),
        data_(std::move(shared.data)),
        sets_(data_->sets),
        dealt_(settings.partition->deal(sets_.train.labels, nodes, run.at(Purpose::partition))) {
    const bool idle =
        std::any_of(dealt_.begin(), dealt_.end(), [](const auto& mine) { return mine.empty(); });
    if (idle || sets_.test.size() == 0) {
      fail("{}: too little data: {} training images for {} nodes and {} held-out images", networks_->architecture().kind,
           sets_.train.size(), nodes, sets_.test.size());
    }
  }

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    std::fill(gradient.begin(), gradient.end(), 0.0F);
    const auto network = networks_->take();
    double loss = 0;
    for (std::size_t piece = 0; piece < settings_.pieces; ++piece) {
      const ImageBatch batch(workspace.scratch, settings_.batch, shape_.pixels());
      for (std::size_t i = 0; i < settings_.batch; ++i) draw(at, piece * settings_.batch + i, batch, i);
      const Key key = at.key.at(Purpose::dropout).at(piece);
      const double share = 1 / static_cast<double>(settings_.pieces);
      const Complete* const complete = piece + 1 == settings_.pieces ? workspace.complete : nullptr;
      loss += share * network->learn({settings_.batch, batch.pixels, {}, batch.labels},
                                     {x, gradient, workspace.carried, complete}, share, key);
    }
    return loss;
  }

  Score score(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    const auto network = networks_->take();
    const data::Images& from = sets_.test;
    const std::size_t held_out =
        settings_.evaluated > 0 ? std::min(settings_.evaluated, from.size()) : from.size();
    Score score;
    data::in_batches({held_out, part, parts}, settings_.batch, [&](std::size_t first, std::size_t count) {
      const ImageBatch batch(workspace.scratch, settings_.batch, shape_.pixels());
      for (std::size_t k = 0; k < count; ++k) show(from, {first + k * parts}, batch, k);
      const Evaluation said = network->evaluate(
          {count, batch.pixels.first(count * shape_.pixels()), {}, batch.labels.first(count)},
          {x, {}, workspace.carried});
      score.loss += said.loss;
      score.correct += said.correct;
      score.count += static_cast<double>(count);
    });
    return score;
  }

  long batch_size() const override { return settings_.batch * settings_.pieces; }
  long steps_per_epoch() const override {
    const std::size_t step = settings_.batch * settings_.pieces * dealt_.size();
    return (sets_.train.size() + step - 1) / step;
  }

 private:
  // An image and its augmentation.
  struct Shown {
    std::size_t image = 0;
    std::int64_t down = 0, across = 0;
    bool mirrored = false;
  };

  // Loads the `i`-th sample of a node's step. The choice depends only on the seed, the node and the sample
  // count.
  void draw(const Place& at, std::size_t i, const ImageBatch& to, std::size_t place) const {
    const data::Places& mine = dealt_[at.node];
    const std::size_t step = settings_.batch * settings_.pieces;
    const std::uint64_t drawn = at.step * step + i;
    const Key order = run_.at(Purpose::batch).at(at.node);
    const std::uint32_t image = mine[data::in_epochs(order, mine.size(), drawn)];
    const Shown shown = settings_.augment ? moved(drawn / mine.size(), image) : Shown{image};
    show(sets_.train, shown, to, place);
  }

  [[nodiscard]] Shown moved(std::uint64_t epoch, std::uint64_t image) const {
    const Key key = run_.at(Purpose::augment).at(epoch).at(image);
    const auto way = [&](std::uint64_t k) {
      return static_cast<std::int64_t>(key.below(2 * farthest + 1, k)) - farthest;
    };
    return {image, way(0), way(1), key.below(2, 2) == 1};
  }

  void show(const data::Images& from, const Shown& shown, const ImageBatch& to, std::size_t place) const {
    to.labels[place] = from.labels[shown.image];
    const std::int64_t height = shape_.height, width = shape_.width;
    float* out = to.pixels.data() + place * shape_.pixels();
    for (std::size_t channel = 0; channel < shape_.channels; ++channel) {
      const std::uint8_t* const plane =
          from.pixels.data() + shown.image * shape_.pixels() + channel * shape_.plane();
      const auto [mean, factor] = data_->scales[channel];
      if (shown.down == 0 && shown.across == 0 && !shown.mirrored) {
        for (std::size_t i = 0; i < shape_.plane(); ++i) {
          out[i] = (static_cast<float>(plane[i]) - mean) * factor;
        }
        out += shape_.plane();
        continue;
      }
      for (std::int64_t row = 0; row < height; ++row) {
        const std::int64_t y = row + shown.down;
        for (std::int64_t column = 0; column < width; ++column) {
          const std::int64_t x = (shown.mirrored ? width - 1 - column : column) + shown.across;
          const bool inside = y >= 0 && y < height && x >= 0 && x < width;
          *out++ = inside ? (static_cast<float>(plane[y * width + x]) - mean) * factor : 0;
        }
      }
    }
  }

  const ImageSettings settings_;
  const data::ImageShape shape_;
  const std::shared_ptr<NetworkPool> networks_;
  const Key run_;
  const std::shared_ptr<const ImageData> data_;
  const data::ImageSets& sets_;
  const std::vector<data::Places> dealt_;
};

class ImageTask final : public NetworkTask {
 public:
  ImageTask(ImageSettings settings, Architecture architecture)
      : settings_(std::move(settings)), networks_(std::make_shared<NetworkPool>(std::move(architecture))) {}

  std::string warns() const override { return network_fault(); }
  bool alike() const override { return settings_.partition->alike(); }
  std::size_t scratch() const override {
    return ImageBatch::bytes(settings_.batch, settings_.source->shape().pixels());
  }
  std::unique_ptr<Work> on(int nodes, Key key) const override {
    const auto images = data_.of(key, [&] { return ImageData(*settings_.source, key.at(Purpose::data)); });
    return std::make_unique<ImageWork>(settings_, Shared<ImageData>{networks_, images}, nodes, key);
  }

 private:
  std::shared_ptr<NetworkPool> networks() const override { return networks_; }

  ImageSettings settings_;
  std::shared_ptr<NetworkPool> networks_;
  mutable DataCache<ImageData> data_;
};

// A token sequence split into `count` contiguous streams, one per batch row.
struct Streams {
  std::span<const std::int32_t> tokens;
  std::size_t count;

  [[nodiscard]] std::size_t length() const { return tokens.size() / count; }
  [[nodiscard]] std::span<const std::int32_t> operator[](std::size_t k) const {
    return tokens.subspan(k * length(), length());
  }
};

// A view of scratch memory as a text batch: input tokens and their next-token labels.
struct TextBatch {
  std::span<std::int64_t> tokens, labels;

  static std::size_t bytes(const Architecture& network) {
    return 2 * network.batch * network.length * sizeof(std::int64_t);
  }
  TextBatch(std::span<std::byte> memory, std::size_t count)
      : tokens(reinterpret_cast<std::int64_t*>(memory.data()), count), labels(tokens.data() + count, count) {}

  // Copies `length` tokens starting at `first` into batch row `slot`.
  void show(std::span<const std::int32_t> stream, std::size_t first, std::size_t place,
            std::size_t length) const {
    std::copy_n(&stream[first], length, &tokens[place * length]);
    std::copy_n(&stream[first + 1], length, &labels[place * length]);
  }
};

class TextWork final : public Work {
 public:
  TextWork(Shared<data::Texts> shared, int nodes, Key run)
      : networks_(std::move(shared.networks)),
        network_(networks_->architecture()),
        texts_(std::move(shared.data)),
        nodes_(nodes),
        run_(run) {
    if (steps_per_epoch() > 0) return;
    fail("{}: {} tokens across {} nodes are too few for batches of {} x {}; reduce the batch size or sequence length",
         network_.kind, texts_->train.size(), nodes, network_.batch, network_.length);
  }

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    std::fill(gradient.begin(), gradient.end(), 0.0F);
    const Streams mine = part(at.node);
    const std::uint64_t windows = steps_per_epoch(), step = at.step;
    const bool remembers = !workspace.carried.empty();  // text models have no other buffers
    // A recurrent model reads the windows in order and resets its state at the start of each epoch.
    const Key order = run_.at(Purpose::batch).at(at.node);
    const std::uint64_t window = remembers ? step % windows : data::in_epochs(order, windows, step);
    if (window == 0 && remembers) std::fill(workspace.carried.begin(), workspace.carried.end(), 0.0F);
    const TextBatch batch(workspace.scratch, network_.batch * network_.length);
    for (std::size_t k = 0; k < network_.batch; ++k)
      batch.show(mine[k], window * network_.length, k, network_.length);
    return networks_->take()->learn({network_.batch, {}, batch.tokens, batch.labels},
                                    {x, gradient, workspace.carried, workspace.complete}, 1,
                                    at.key.at(Purpose::dropout));
  }

  Score score(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    const Streams all{texts_->test, std::min(network_.batch, std::max<std::size_t>(
                                                                 1, texts_->test.size() / network_.length))};
    std::fill(workspace.carried.begin(), workspace.carried.end(), 0.0F);
    const std::size_t step = parts, first = part;
    const std::size_t count = first < all.count ? (all.count - first + step - 1) / step : 0;
    Score score;
    const auto network = networks_->take();
    for (std::size_t begin = 0; count > 0 && begin + 1 < all.length(); begin += network_.length) {
      const std::size_t length = std::min(network_.length, all.length() - 1 - begin);
      const TextBatch batch(workspace.scratch, count * length);
      for (std::size_t k = 0; k < count; ++k) batch.show(all[first + k * step], begin, k, length);
      const Evaluation said =
          network->evaluate({count, {}, batch.tokens, batch.labels}, {x, {}, workspace.carried});
      score.loss += said.loss;
      score.correct += said.correct;
      score.count += static_cast<double>(count * length);
    }
    return score;
  }

  long batch_size() const override { return network_.batch * network_.length; }
  long steps_per_epoch() const override {
    const std::size_t length = part(0).length();
    return length == 0 ? 0 : (length - 1) / network_.length;
  }

 private:
  // Returns the node's contiguous shard of the training text.
  [[nodiscard]] Streams part(int node) const {
    const std::size_t size = texts_->train.size() / nodes_;
    return {std::span(texts_->train).subspan(node * size, size), network_.batch};
  }

  const std::shared_ptr<NetworkPool> networks_;
  const Architecture network_;
  const std::shared_ptr<const data::Texts> texts_;
  const int nodes_;
  const Key run_;
};

class TextTask final : public NetworkTask {
 public:
  TextTask(std::shared_ptr<const data::TextSource> source, Architecture architecture)
      : source_(std::move(source)), architecture_(std::move(architecture)) {}

  bool reads_text() const override { return true; }
  std::size_t scratch() const override { return TextBatch::bytes(architecture_); }
  std::unique_ptr<Work> on(int nodes, Key key) const override {
    const auto texts = data_.of(key, [&] { return source_->load(key.at(Purpose::data)); });
    return std::make_unique<TextWork>(Shared<data::Texts>{networks(), texts}, nodes, key);
  }

 private:
  // Created lazily, because the vocabulary size may require reading the text.
  std::shared_ptr<NetworkPool> networks() const override {
    std::call_once(read_, [this] {
      Architecture architecture = architecture_;
      architecture.classes = source_->words();
      networks_ = std::make_shared<NetworkPool>(std::move(architecture));
    });
    return networks_;
  }

  std::shared_ptr<const data::TextSource> source_;
  Architecture architecture_;
  mutable DataCache<data::Texts> data_;
  mutable std::once_flag read_;
  mutable std::shared_ptr<NetworkPool> networks_;
};

// The defaults and help text of one image model.
struct ImageNetwork {
  std::string_view kind;
  const char* data;
  long width;
  const char* width_help;
};
constexpr ImageNetwork networks[] = {
    {"fnn3", "synthetic", 200, "Width of the two hidden layers"},
    {"cnn", "synthetic", 16, "Channels of the first convolution; the second has twice as many"},
    {"resnet20", "synthetic(size=32, channels=3)", 16, "Channels of the first stage"},
    {"vgg16", "synthetic(size=32, channels=3)", 64, "Channels of the first two convolutions"},
};

// Reads the arguments common to all text tasks.
std::unique_ptr<Task> text_task(Args& args, Architecture architecture) {
  auto source =
      data::text_sources().make(args.policy("data", "synthetic", "Text dataset: synthetic, characters, words or tokens"));
  architecture.batch = args.size("batch", 20, "Batch size in sequences");
  architecture.dropout =
      args.number("dropout", 0, "Dropout probability between layers", fraction());
  architecture.threads = args.size("threads", 1, "Intra-op threads per node; results depend bitwise on this");
  return std::make_unique<TextTask>(std::move(source), std::move(architecture));
}

}  // namespace

std::unique_ptr<Task> make_image_task(Args& args) {
  const ImageNetwork& network = *std::find_if(std::begin(networks), std::end(networks),
                                              [&](const auto& one) { return one.kind == args.owner(); });
  ImageSettings settings;
  settings.source =
      data::image_sources().make(args.policy("data", network.data, "Image dataset: synthetic, mnist, cifar10 or arrays"));
  settings.batch = args.size("batch", 32, "Batch size", 1e6);
  settings.pieces = args.size("grad_accum", 1, "Batches accumulated per step", 1e6);
  settings.evaluated =
      args.whole("eval_samples", 0, "Evaluate on only the first N held-out images; 0: all", at_least(0));
  settings.augment = args.flag("augment", false, "Apply random shifts of up to four pixels and horizontal flips");
  settings.partition = data::partitions().make(
      args.policy("partition", "iid", "Data partition across nodes: iid, shards or dirichlet"));
  const data::ImageShape shape = settings.source->shape();
  Architecture architecture{.kind = args.owner(),
                            .channels = shape.channels,
                            .height = shape.height,
                            .width = shape.width,
                            .classes = shape.classes};
  architecture.batch = settings.batch;
  architecture.hidden = args.size("width", network.width, network.width_help, 1e5);
  architecture.smoothing =
      args.number("label_smoothing", 0, "Label smoothing factor", fraction());
  architecture.threads = args.size("threads", 1, "Intra-op threads per node; results depend bitwise on this", 1024);
  return std::make_unique<ImageTask>(std::move(settings), std::move(architecture));
}

std::unique_ptr<Task> make_lstm(Args& args) {
  Architecture architecture{.kind = "lstm"};
  architecture.hidden = args.size("hidden", 64, "Hidden state size");
  architecture.layers = args.size("layers", 2, "Number of layers");
  architecture.embedding = args.size("embedding", 64, "Embedding dimension");
  architecture.length = args.size("length", 35, "Sequence length for truncated backpropagation");
  return text_task(args, std::move(architecture));
}

std::unique_ptr<Task> make_transformer(Args& args) {
  Architecture architecture{.kind = "transformer"};
  architecture.hidden = args.size("width", 64, "Embedding dimension");
  architecture.layers = args.size("layers", 2, "Number of layers");
  architecture.heads = args.size("heads", 4, "Attention heads per layer");
  architecture.length = args.size("context", 64, "Context length in tokens");
  if (architecture.hidden % architecture.heads != 0) {
    fail("transformer: width must be a multiple of heads, got {} and {}", architecture.hidden,
         architecture.heads);
  }
  return text_task(args, std::move(architecture));
}

}  // namespace tacit::task
