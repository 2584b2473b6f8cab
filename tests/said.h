// The result of encoding one vector: the message, its decoded value and the error-feedback residual.
#pragma once

#include <string>
#include <vector>

#include "codec/codec.h"

namespace tacit::test {

struct Said {
  Bytes message;
  std::vector<float> decoded, memory;
};

// Encodes and decodes `v`, starting from a zero residual.
inline Said say(const std::string& spelling, const Layout& layout, const std::vector<float>& v) {
  const auto coder = codecs().make(spelling)->start(layout);
  Said said;
  said.memory.resize(v.size());
  said.decoded.resize(v.size());
  coder->write(0, {}, {v, said.memory}, said.message);
  coder->read(said.message, 1, said.decoded);
  return said;
}

}  // namespace tacit::test
