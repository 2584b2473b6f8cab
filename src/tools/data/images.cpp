#include "data/images.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <numbers>

#include "data/files.h"
#include "data/table.h"

namespace tacit::data {
namespace {

constexpr std::uint64_t waves = 3;  // per channel
constexpr double amplitude = 40, gray = 128;

// Each class has patterns made of a few sine waves per channel. An image is one of them with a random phase
// shift and noise.
class SyntheticImages final : public ImageSource {
 public:
  explicit SyntheticImages(Args& args) {
    shape_.width = shape_.height = args.size("size", 28, "Image height and width", 1e4);
    shape_.channels = args.size("channels", 1, "Number of channels (1: grayscale, 3: color)", 100);
    shape_.classes = args.size("classes", 10, "Number of classes", 256);
    samples_ = args.size("samples", 8000, "Number of training images, over all nodes", 1e8);
    eval_samples_ = args.size("eval_samples", 2000, "Number of held-out images", 1e8);
    patterns_ = args.size("patterns", 1, "Patterns per class", 1e6);
    noise_ = args.number("noise", 2, "Standard deviation of the noise, relative to the wave amplitude",
                         at_least(0));
  }

  ImageShape shape() const override { return shape_; }

  ImageSets load(Key key) const override {
    require_memory(static_cast<double>(samples_ + eval_samples_) * static_cast<double>(shape_.pixels()),
                   "synthetic: the images", "reduce samples");
    return {generate(key.at(0), key.at(1), samples_), generate(key.at(0), key.at(2), eval_samples_)};
  }

 private:
  [[nodiscard]] Images generate(Key patterns_key, Key key, std::size_t count) const {
    Images images{std::vector<std::uint8_t>(count * shape_.pixels()), std::vector<std::uint8_t>(count)};
    for (std::size_t i = 0; i < count; ++i) {
      images.labels[i] = static_cast<std::uint8_t>(i % shape_.classes);
      const std::size_t pattern = images.labels[i] + shape_.classes * key.at(i).below(patterns_, 0);
      for (std::size_t channel = 0; channel < shape_.channels; ++channel) {
        render_channel(patterns_key.at(pattern).at(channel), key.at(i).at(channel),
                       images.pixels.data() + i * shape_.pixels() + channel * shape_.pixels_per_channel());
      }
    }
    return images;
  }

  void render_channel(Key pattern, Key key, std::uint8_t* out) const {
    std::vector<double> intensity(shape_.pixels_per_channel(), gray);
    for (std::uint64_t k = 0; k < waves; ++k) {
      const double frequency = 2 * std::numbers::pi * (1 + 3 * pattern.uniform(3 * k)),
                   direction = std::numbers::pi * pattern.uniform(3 * k + 1),
                   shift = 2 * std::numbers::pi * pattern.uniform(3 * k + 2) + key.uniform(k);
      const Wave across = wave_along_axis(frequency * std::cos(direction), shape_.width, 0),
                 down = wave_along_axis(frequency * std::sin(direction), shape_.height, shift);
      for (std::size_t y = 0, i = 0; y < shape_.height; ++y) {
        for (std::size_t x = 0; x < shape_.width; ++x, ++i) {
          intensity[i] += amplitude * (across.sines[x] * down.cosines[y] + across.cosines[x] * down.sines[y]);
        }
      }
    }
    for (std::size_t i = 0; i < shape_.pixels_per_channel(); ++i) {
      const double value = intensity[i] + noise_ * amplitude * key.normal(waves + i);
      out[i] = static_cast<std::uint8_t>(std::clamp(value, 0.0, 255.0));
    }
  }

  // Sines and cosines along one axis. The angle addition formula combines two axes into a plane wave.
  struct Wave {
    std::vector<double> sines, cosines;
  };
  static Wave wave_along_axis(double frequency, std::size_t length, double shift) {
    Wave wave;
    for (std::size_t i = 0; i < length; ++i) {
      const double angle = frequency * static_cast<double>(i) / static_cast<double>(length) + shift;
      wave.sines.push_back(std::sin(angle));
      wave.cosines.push_back(std::cos(angle));
    }
    return wave;
  }

  ImageShape shape_;
  std::size_t samples_, eval_samples_, patterns_;
  double noise_;
};

class Mnist final : public ImageSource {
 public:
  explicit Mnist(Args& args) : directory_(args.text("path", required, "Directory with the dataset files")) {}

  ImageShape shape() const override { return {1, 28, 28, 10}; }

  ImageSets load(Key /*key*/) const override { return {read("train"), read("t10k")}; }

 private:
  [[nodiscard]] Images read(const std::string& set) const {
    const std::string images = directory_ + "/" + set + "-images-idx3-ubyte";
    const std::string labels = directory_ + "/" + set + "-labels-idx1-ubyte";
    const std::string image_bytes = read_file(images, "mnist"), label_bytes = read_file(labels, "mnist");
    const IntArrayView pixels = parse_idx(image_bytes, images), classes = parse_idx(label_bytes, labels);
    if (pixels.shape.size() != 3 || pixels.shape[1] != 28 || pixels.shape[2] != 28) {
      fail("mnist: {} does not contain 28 x 28 images", images);
    }
    if (classes.shape != std::vector<std::size_t>{pixels.shape[0]}) {
      fail("mnist: {} does not have a label for each of the {} images", labels, pixels.shape[0]);
    }
    for (std::size_t i = 0; i < classes.size(); ++i) {
      if (classes[i] > 9) fail("mnist: {} contains label {}; labels must be 0 to 9", labels, classes[i]);
    }
    return {{pixels.data.begin(), pixels.data.end()}, {classes.data.begin(), classes.data.end()}};
  }

  std::string directory_;
};

class Cifar10 final : public ImageSource {
 public:
  explicit Cifar10(Args& args)
      : directory_(args.text("path", required, "Directory with the dataset files")),
        files_(
            args.integer("files", 5, "Most training files to read, of 10,000 images each", between(1, 5))) {}

  ImageShape shape() const override { return {3, 32, 32, 10}; }

  // Only the first of the five training files is required.
  ImageSets load(Key /*key*/) const override {
    ImageSets sets;
    for (long k = 1; k <= files_; ++k) {
      const std::string file = directory_ + "/data_batch_" + std::to_string(k) + ".bin";
      const bool present = std::filesystem::exists(file) || std::filesystem::exists(file + ".gz");
      if (k == 1 || present) add(file, sets.train);
    }
    add(directory_ + "/test_batch.bin", sets.test);
    return sets;
  }

 private:
  // Appends the file's records, each a label byte followed by the pixels.
  void add(const std::string& file, Images& out) const {
    const std::string bytes = read_file(file, "cifar10");
    const std::size_t pixels = shape().pixels();
    if (bytes.empty() || bytes.size() % (1 + pixels) != 0) {
      fail("cifar10: {} has {} bytes, not a multiple of {}; it is truncated or not the binary version", file,
           bytes.size(), 1 + pixels);
    }
    for (std::size_t at = 0; at < bytes.size(); at += 1 + pixels) {
      const auto label = static_cast<std::uint8_t>(bytes[at]);
      if (label >= shape().classes) {
        fail("cifar10: {} contains label {} in record {}; labels must be 0 to 9", file, label,
             at / (1 + pixels));
      }
      out.labels.push_back(label);
      out.pixels.insert(out.pixels.end(), &bytes[at + 1], &bytes[at + 1] + pixels);
    }
  }

  std::string directory_;
  long files_;
};

// A directory with NumPy arrays of images (NCHW, or NHW for one channel) and labels.
class ImageArrays final : public ImageSource {
 public:
  explicit ImageArrays(Args& args)
      : directory_(
            args.text("path", required, "Directory with train-images.npy, train-labels.npy and test-*")) {
    shape_.channels = args.size("channels", 1, "Number of channels (1: grayscale, 3: color)");
    shape_.height = args.size("height", 28, "Image height");
    shape_.width = args.size("width", 28, "Image width");
    shape_.classes = std::min<std::size_t>(args.size("classes", 10, "Number of classes, at most 256"), 256);
  }

  ImageShape shape() const override { return shape_; }
  ImageSets load(Key /*key*/) const override { return {read_split("train"), read_split("test")}; }

 private:
  [[nodiscard]] Images read_split(const std::string& name) const {
    const std::string file = directory_ + "/" + name + "-images.npy";
    auto pixels = read_npy<std::uint8_t>(file, "arrays", 256);
    auto labels = read_npy<std::uint8_t>(directory_ + "/" + name + "-labels.npy", "arrays",
                                         static_cast<std::int64_t>(shape_.classes));
    std::vector<std::size_t> expected = {labels.values.size(), shape_.channels, shape_.height, shape_.width};
    if (shape_.channels == 1 && pixels.shape.size() == 3) expected.erase(expected.begin() + 1);
    if (pixels.shape != expected) {
      fail(
          "arrays: {} does not contain {} images (one per label) of shape {} x {} x {}; check channels, "
          "height and width",
          file, labels.values.size(), shape_.channels, shape_.height, shape_.width);
    }
    return {std::move(pixels.values), std::move(labels.values)};
  }

  std::string directory_;
  ImageShape shape_;
};

}  // namespace

const Registry<ImageSource>& image_sources() {
  static constexpr RegistryEntry<ImageSource> items[] = {
      {"synthetic", "Synthetic images: shifted, noisy wave patterns for each class", make<SyntheticImages>},
      {"mnist", "A directory with the four MNIST files in IDX format", make<Mnist>},
      {"cifar10", "A directory with the CIFAR-10 binary files", make<Cifar10>},
      {"arrays", "A directory with images and labels in NumPy format", make<ImageArrays>},
  };
  static constexpr Registry<ImageSource> registry("images", items);
  return registry;
}

}  // namespace tacit::data
