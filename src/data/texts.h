// Tokenized text datasets.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "base/key.h"
#include "base/shelf.h"

namespace tacit::data {

using Tokens = std::vector<std::int32_t>;

struct Texts {
  Tokens train, test;
  std::size_t words = 0;
};

// Loads or generates a text dataset.
class TextSource {
 public:
  virtual ~TextSource() = default;
  // Throws Error for invalid files. `key` seeds synthetic data.
  [[nodiscard]] virtual Texts load(Key key) const = 0;
  // May have to read the whole text.
  [[nodiscard]] virtual std::size_t words() const { return load(Key(0)).words; }
};

const Shelf<TextSource>& text_sources();

}  // namespace tacit::data
