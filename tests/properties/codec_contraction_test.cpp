#include <gtest/gtest.h>

#include <algorithm>

#include "algorithms/compression/codec.h"
#include "all_registered.h"
#include "compressed_nodes.h"

namespace tacit::codec_says_laws {
namespace {

const std::vector<std::string> specs = {
    "topk(density=0.05)",      "topk(density=0.3)", "randk(density=0.3)", "randk(density=0.9, unbiased=true)",
    "qsgd(bits=4, bucket=16)", "qsgd(bits=3)",      "int8(bucket=64)",    "sparse(density=0.2)",
    "sparse(density=1)"};

// Recipe validation uses this estimate to bound the consensus step size of gossip.
TEST(Codecs, ContractionEstimateHoldsForGaussianInput) {
  Layout layout;
  layout.add("x", 1, 20000);
  for (const auto& [name, codec] : all_registered(codecs(), specs)) {
    if (codec->decodes_correction || codec->num_passes > 1 || codec->has_variable_size) continue;
    std::vector<float> v(layout.size());
    for (std::size_t i = 0; i < v.size(); ++i) v[i] = float(Key{3}.normal(i));
    const auto compressor = codec->make_compressor(layout);
    Bytes message;
    compressor->encode(0, test::CompressedNodes::keys(0, 0), {v}, message);
    std::vector<float> decoded(v.size());
    compressor->decode(message, 1, decoded);
    double error = 0, total = 0;
    for (std::size_t i = 0; i < v.size(); ++i) {
      error += (double(v[i]) - decoded[i]) * (double(v[i]) - decoded[i]);
      total += double(v[i]) * v[i];
    }
    EXPECT_NEAR(std::max(0.0, 1 - error / total), codec->contraction(layout), 0.15) << name;
  }
}

}  // namespace
}  // namespace tacit::codec_says_laws
