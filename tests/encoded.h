// The result of encoding one vector: the message, its decoded value and the error-feedback residual.
#pragma once

#include <string>
#include <vector>

#include "algorithms/compression/codec.h"

namespace tacit::test {

struct Encoded {
  Bytes message;
  std::vector<float> decoded, residual;
};

// Encodes and decodes `v`, starting from a zero residual.
inline Encoded encode_once(const std::string& spec, const Layout& layout, const std::vector<float>& v) {
  const auto compressor = codecs().make(spec)->make_compressor(layout);
  Encoded result;
  result.residual.resize(v.size());
  result.decoded.resize(v.size());
  compressor->encode(0, {}, {v, result.residual}, result.message);
  compressor->decode(result.message, 1, result.decoded);
  return result;
}

}  // namespace tacit::test
