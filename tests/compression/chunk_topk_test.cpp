#include <gtest/gtest.h>

#include "algorithms/compression/codec.h"

namespace tacit::chunk_topk_test {
namespace {

TEST(ChunkTopk, SelectsLargestElementAfterManyTies) {
  Layout layout;
  layout.add("x", 1, 8);
  const auto compressor = codecs().make("chunk_topk(k=1024)")->make_compressor(layout);  // two of eight
  const std::vector<float> v{1, 1, 1, 1, 1, 1, 1, 5};
  Bytes message;
  compressor->encode(0, {}, {v}, message);
  std::vector<float> decoded(v.size());
  compressor->decode(message, 1, decoded);
  EXPECT_EQ(decoded, (std::vector<float>{1, 0, 0, 0, 0, 0, 0, 5}));
}

}  // namespace
}  // namespace tacit::chunk_topk_test
