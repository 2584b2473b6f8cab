// Tokenized text datasets.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "base/key.h"
#include "base/registry.h"

namespace tacit::data {

using Tokens = std::vector<std::int32_t>;

struct TextDataset {
  Tokens train, test;
  std::size_t vocab_size = 0;
};

// Loads or generates a text dataset.
class TextSource {
 public:
  virtual ~TextSource() = default;
  // Throws RuntimeError for invalid files. `key` seeds synthetic data.
  [[nodiscard]] virtual TextDataset load(Key key) const = 0;
  // May have to read the whole text.
  [[nodiscard]] virtual std::size_t vocab_size() const { return load(Key(0)).vocab_size; }
};

const Registry<TextSource>& text_sources();

}  // namespace tacit::data
