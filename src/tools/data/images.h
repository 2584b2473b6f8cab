// Labeled 8-bit image datasets.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/key.h"
#include "base/registry.h"

namespace tacit::data {

struct ImageShape {
  std::size_t channels = 1, height = 1, width = 1;
  std::size_t classes = 2;

  [[nodiscard]] std::size_t pixels() const { return channels * height * width; }
  [[nodiscard]] std::size_t pixels_per_channel() const { return height * width; }
};

struct Images {
  std::vector<std::uint8_t> pixels;  // NCHW order
  std::vector<std::uint8_t> labels;

  [[nodiscard]] std::size_t size() const { return labels.size(); }
};

struct ImageSets {
  Images train, test;
};

// Loads or generates an image dataset.
class ImageSource {
 public:
  virtual ~ImageSource() = default;
  // Does not open any file.
  [[nodiscard]] virtual ImageShape shape() const = 0;
  // Throws RuntimeError for invalid files. `key` seeds synthetic data.
  [[nodiscard]] virtual ImageSets load(Key key) const = 0;
};

const Registry<ImageSource>& image_sources();

}  // namespace tacit::data
