#include "method/chunked_compressor.h"

#include <gtest/gtest.h>

#include "backends/process_engine.h"
#include "base/error.h"
#include "method/node_buffers.h"
#include "protected_ops.h"

namespace tacit::test::chunked_compressor_test {
namespace {

// Three chunks. The second is a single tensor that exceeds the usual size.
Layout large_layout() {
  Layout layout;
  layout.add("first", 64, 512);
  layout.add("bias", 1, 512);
  layout.add("embedding", 8193, 512);
  layout.add("empty", 1, 0);
  layout.add("last", 128, 512);
  return layout;
}

class LargeVector : public testing::TestWithParam<std::string> {
 protected:
  LargeVector() {
    for (std::size_t i = 0; i < input_.size(); ++i) input_[i] = static_cast<float>(i * 7919 % 1009) - 500;
    device_.write(input_, values_);
  }

  // Runs all passes for a single node, and returns the sum of their sizes.
  std::size_t encode() {
    std::size_t bytes = 0;
    for (int pass = 0; pass < codec_->num_passes; ++pass) {
      compressor_.encode(pass, {}, {device_, values_, codec_->needs_error_feedback ? residual_ : Buffer{}},
                         message_);
      compressor_.receive_pass(pass, message_);
      bytes += message_.size();
    }
    return bytes;
  }
  // Returns the squared distance of a buffer from the input, relative to the input's.
  [[nodiscard]] double error_of(Buffer buffer) const {
    return device_.squared_distance(buffer, values_) / device_.dot(values_, values_);
  }

  const Layout layout_ = large_layout();
  const std::unique_ptr<Codec> codec_ = codecs().make(GetParam());
  const std::unique_ptr<Backend> backend_ = make_single_node_backend();
  ChunkedCompressor compressor_{*codec_, layout_, dynamic_cast<ProcessBackend&>(*backend_).open_engine()};
  ProtectedOps device_;
  NodeBuffers buffers_;
  const Buffer values_ = buffers_.allocate_owned(device_, layout_.size());
  const Buffer residual_ = buffers_.allocate_owned(device_, layout_.size());
  std::vector<float> input_ = std::vector<float>(layout_.size());
  Bytes message_;
};

TEST_P(LargeVector, IsCopiedToTheHostOneChunkAtATime) {
  device_.largest_transfer = 0;
  EXPECT_EQ(encode(), chunked_message_bytes(*codec_, layout_));
  compressor_.add(device_, {message_, 1}, residual_);
  EXPECT_EQ(device_.largest_transfer, layout_.tensors[2].size());
  EXPECT_LT(error_of(residual_), codec_->needs_error_feedback ? 1e-12 : 1e-2);

  message_.pop_back();
  EXPECT_THROW(compressor_.assign(device_, message_, residual_), Error);
}

INSTANTIATE_TEST_SUITE_P(Codecs, LargeVector,
                         testing::Values("bf16", "int8", "qsgd", "sign", "chunk_topk", "sparse", "powersgd"),
                         [](const auto& given) { return given.param; });

class PerTensorCodec : public LargeVector {};

TEST_P(PerTensorCodec, GivesTheResultOfTheWholeVector) {
  const auto whole = codec_->make_compressor(layout_);
  std::vector<float> expected(layout_.size()), actual(layout_.size());
  whole->encode(0, {}, {input_}, message_);
  whole->decode(message_, 0.5F, expected);

  encode();
  compressor_.assign(device_, std::array{ChunkedCompressor::Summand{message_, 1}}, 2, values_);
  device_.read(values_, actual);
  EXPECT_TRUE(actual == expected);
}

INSTANTIATE_TEST_SUITE_P(Codecs, PerTensorCodec, testing::Values("int8", "sign"),
                         [](const auto& given) { return given.param; });

}  // namespace
}  // namespace tacit::test::chunked_compressor_test
