#include <gtest/gtest.h>

#include "codec/codec.h"

namespace tacit::chunk_topk_test {
namespace {

TEST(ChunkTopk, SelectsLargestElementAfterManyTies) {
  Layout layout;
  layout.add("x", 1, 8);
  const auto coder = codecs().make("chunk_topk(k=1024)")->start(layout);  // two of eight
  const std::vector<float> v{1, 1, 1, 1, 1, 1, 1, 5};
  Bytes message;
  coder->write(0, {}, {v}, message);
  std::vector<float> heard(v.size());
  coder->read(message, 1, heard);
  EXPECT_EQ(heard, (std::vector<float>{1, 0, 0, 0, 0, 0, 0, 5}));
}

}  // namespace
}  // namespace tacit::chunk_topk_test
