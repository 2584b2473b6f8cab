#include "algorithms/compression/codec.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>

#include "all_registered.h"
#include "allocations.h"
#include "base/error.h"
#include "base/memory_archive.h"
#include "compressed_nodes.h"
#include "every_target.h"
#include "kernels/ops.h"

namespace tacit::codec_laws {
namespace {

using test::CompressedNodes;
using test::Vectors;

// Tested in addition to the default configuration of each codec.
const std::vector<std::string> specs = {"topk(density=0.05)",
                                        "topk(density=1)",
                                        "topk(density=0.01, warmup=1)",
                                        "gaussiank(density=0.05)",
                                        "randk(density=0.1)",
                                        "randk(density=0.1, unbiased=true)",
                                        "qsgd(bits=2, bucket=7)",
                                        "qsgd(bits=5, bucket=100)",
                                        "int8(bucket=100)",
                                        "two_means(empty=exclude, scope=tensor)",
                                        "powersgd(rank=1)",
                                        "powersgd(rank=3, min_compression=1)",
                                        "powersgd(min_compression=1000)",
                                        "topk(density=0.05, error_decay=0.9)",
                                        "chunk_topk(k=512, error_decay=1)",
                                        "sparse(density=0.2)",
                                        "sparse(density=1)"};

// Lossless configurations.
const std::vector<std::string> lossless = {"dense", "topk(density=1)", "randk(density=1)",
                                           "randk(density=1, unbiased=true)",
                                           "powersgd(min_compression=1000)"};

std::vector<Layout> layouts() {
  Layout single, mixed;
  single.add("x", 1, 1);
  mixed.add("weights", 17, 13);
  mixed.add("bias", 1, 13, false);
  mixed.add("last", 4, 301);
  return {single, mixed};
}

std::vector<float> random_vector(std::uint64_t seed, std::size_t count) {
  std::vector<float> result(count);
  for (std::size_t i = 0; i < count; ++i) result[i] = float(Key{seed}.normal(i));
  return result;
}

Vectors random_pair(std::uint64_t seed, std::size_t count) {
  return {random_vector(2 * seed, count), random_vector(2 * seed + 1, count)};
}

// Calls body(codec, layout) for every codec and layout.
template <class Body>
void for_every_codec(Body body) {
  for (const auto& [name, codec] : all_registered(codecs(), specs)) {
    for (const Layout& layout : layouts()) {
      SCOPED_TRACE(name + " of " + std::to_string(layout.size()) + " floats");
      body(*codec, layout);
    }
  }
}

// Two nodes after one average, a message from that round, and a vector to decode into.
struct AveragedPair {
  AveragedPair(const CodecConfig& codec, const Layout& layout) : nodes(codec, layout, 2) {
    const Vectors vectors = random_pair(11, layout.size());
    nodes.average(3, vectors);
    message = codec.is_summable ? nodes.mean : nodes.messages[1];
    before = codec.decodes_correction ? vectors[0] : random_vector(5, layout.size());
  }
  [[nodiscard]] std::vector<float> decode(ByteView encoded, float weight) const {
    std::vector<float> sum = before;
    nodes.compressors[0]->decode(encoded, weight, sum);
    return sum;
  }

  CompressedNodes nodes;
  Bytes message;
  std::vector<float> before;
};

TEST(Codecs, DecodingWithZeroWeightIsNoOp) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    const AveragedPair result(codec, layout);
    EXPECT_EQ(result.decode(result.message, 0), result.before);
  });
}

TEST(Codecs, DecodingIsLinearInWeight) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    const AveragedPair result(codec, layout);
    const std::vector<float> once = result.decode(result.message, 1),
                             thrice = result.decode(result.message, 3);
    for (std::size_t i = 0; i < once.size(); ++i) {
      const float before = result.before[i], added = once[i] - before;
      ASSERT_NEAR(thrice[i] - before, 3 * added, 1e-5 * (1 + std::abs(added) + std::abs(before)));
    }
  });
}

TEST(Codecs, LosslessCodecsRoundTripBitwise) {
  for (const std::string& name : lossless) {
    for (const Layout& layout : layouts()) {
      const auto codec = codecs().make(name);
      CompressedNodes node(*codec, layout, 1);
      const std::vector<float> v = random_vector(11, layout.size());
      const std::vector<float> result = node.average(0, {v})[0];
      EXPECT_EQ(std::memcmp(result.data(), v.data(), v.size() * sizeof(float)), 0) << name;
    }
  }
}

TEST(Codecs, CastCodecsEqualElementwiseRounding) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    if (!codec.element_type) return;
    CompressedNodes node(codec, layout, 1);
    std::vector<float> v = random_vector(11, layout.size());
    const std::vector<float> result = node.average(0, {v})[0];
    ops::round({v.data(), v.size()}, *codec.element_type);
    EXPECT_EQ(result, v);
    EXPECT_EQ(codec.message_bytes(layout), layout.size() * element_size(*codec.element_type));
  });
}

TEST(Codecs, AreDeterministic) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    CompressedNodes first(codec, layout, 2), other(codec, layout, 2);
    for (long step = 0; step < 3; ++step) {
      const Vectors vectors = random_pair(std::uint64_t(step), layout.size());
      first.average(step, vectors);
      other.average(step, vectors);
      EXPECT_EQ(first.messages, other.messages);
    }
  });
}

TEST(Codecs, MessagesHaveDeclaredSize) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    if (codec.has_variable_size) return;
    CompressedNodes nodes(codec, layout, 2);
    for (long step = 0; step < 3; ++step) {
      nodes.average(step, random_pair(std::uint64_t(step), layout.size()));
      EXPECT_EQ(nodes.bytes, codec.message_bytes(layout));
    }
  });
}

TEST(Codecs, RejectTruncatedAndExtendedMessages) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    const AveragedPair result(codec, layout);
    std::vector<float> sum = result.before;
    for (std::size_t size = 0; size <= result.message.size() + 9; ++size) {
      if (size == result.message.size()) continue;
      Bytes other(size);  // a separate allocation, so that the sanitizer detects overreads
      std::copy_n(result.message.begin(), std::min(size, result.message.size()), other.begin());
      EXPECT_THROW(result.nodes.compressors[0]->decode(other, 1, sum), RuntimeError) << size << " bytes";
    }
    EXPECT_EQ(sum, result.before) << "a rejected message must not modify the output";
  });
}

TEST(Codecs, HandleCorruptMessagesSafely) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    const AveragedPair result(codec, layout);
    for (std::uint64_t trial = 0; trial < 200; ++trial) {
      const Key key = Key{1}.at(trial);
      Bytes corrupted = result.message;
      for (std::uint64_t flip = 0; flip <= trial % 4 && !corrupted.empty(); ++flip) {
        corrupted[key.below(corrupted.size(), 2 * flip)] ^= std::byte(1U << key.below(8, 2 * flip + 1));
      }
      std::vector<float> sum = result.before;
      try {
        result.nodes.compressors[0]->decode(corrupted, 1, sum);
      } catch (const RuntimeError&) {
        EXPECT_EQ(sum, result.before);
      }
    }
  });
}

TEST(Codecs, ResidualIsCompressionError) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    if (!codec.needs_error_feedback) return;
    CompressedNodes nodes(codec, layout, 2);
    for (long step = 0; step < 4; ++step) {
      const Vectors input = random_pair(std::uint64_t(step), layout.size()), before = nodes.residuals;
      nodes.average(step, input, 0.5f);
      std::vector<float> decoded(layout.size());
      nodes.compressors[1]->decode(nodes.messages[1], 1, decoded);
      for (std::size_t i = 0; i < decoded.size(); ++i) {
        const float v = input[1][i] + 0.5f * before[1][i];
        ASSERT_NEAR(nodes.residuals[1][i], v - decoded[i], 1e-5 * (1 + std::abs(v))) << step;
      }
    }
  });
}

TEST(Codecs, AveragePlusMeanResidualIsTrueMean) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    if (!codec.needs_error_feedback) return;
    CompressedNodes nodes(codec, layout, 2);
    const Vectors input = random_pair(11, layout.size());
    const Vectors result = nodes.average(3, input);
    EXPECT_EQ(result[0], result[1]);
    for (std::size_t i = 0; i < layout.size(); ++i) {
      const float mean_residual = (nodes.residuals[0][i] + nodes.residuals[1][i]) / 2;
      ASSERT_NEAR(result[0][i] + mean_residual, (input[0][i] + input[1][i]) / 2, 2e-5);
    }
  });
}

TEST(Codecs, ZerosDecodeToZeros) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    CompressedNodes nodes(codec, layout, 2);
    nodes.average(0, random_pair(11, layout.size()), 0);
    const std::vector<float> zeros(layout.size());
    for (const auto& result : nodes.average(1, {zeros, zeros}, 0)) EXPECT_EQ(result, zeros);
    for (const auto& residual : nodes.residuals) EXPECT_EQ(residual, zeros);
  });
}

TEST(Codecs, NonFiniteInputDoesNotCrash) {
  for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity()}) {
    for_every_codec([bad](const CodecConfig& codec, const Layout& layout) {
      CompressedNodes nodes(codec, layout, 2);
      Vectors vectors = random_pair(11, layout.size());
      vectors[0][layout.size() / 2] = bad;
      try {
        nodes.average(0, vectors);
      } catch (const RuntimeError&) {  // rejecting the message is allowed
      }
    });
  }
}

TEST(Codecs, ResumeExactlyFromCheckpoint) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    CompressedNodes original(codec, layout, 2), resumed(codec, layout, 2);
    for (long step = 0; step < 2; ++step)
      original.average(step, random_pair(std::uint64_t(step), layout.size()));
    for (std::size_t k = 0; k < 2; ++k) {
      MemoryArchive archive;
      original.compressors[k]->serialize(archive);
      archive.start_loading();
      resumed.compressors[k]->serialize(archive);
    }
    resumed.residuals = original.residuals;
    const Vectors vectors = random_pair(11, layout.size());
    EXPECT_EQ(resumed.average(2, vectors), original.average(2, vectors));
    EXPECT_EQ(resumed.messages, original.messages);
    EXPECT_EQ(resumed.residuals, original.residuals);
  });
}

TEST(Codecs, DoNotAllocateInSteadyState) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    const auto compressor = codec.make_compressor(layout);
    const std::vector<float> input = random_vector(11, layout.size());
    std::vector<float> residual(layout.size()), sum(layout.size());
    Bytes message;
    std::size_t before = 0;
    for (long step = 0; step < 40; ++step) {
      if (step == 30) before = test::allocations();
      const CodecInput source{input, codec.needs_error_feedback ? Vec(residual) : Vec{}, 0.9f};
      for (int pass = 0; pass < codec.num_passes; ++pass) {
        compressor->encode(pass, CompressedNodes::keys(0, 0), source, message);
        if (codec.is_summable) compressor->receive_pass(pass, message);
      }
      compressor->decode(message, 1, sum);
    }
    EXPECT_EQ(test::allocations(), before);
  });
}

TEST(Codecs, AreBitwiseIdenticalAcrossSimdTargets) {
  for_every_codec([](const CodecConfig& codec, const Layout& layout) {
    test::expect_same_on_every_target([&] {
      CompressedNodes nodes(codec, layout, 2);
      std::vector<float> all;
      for (long step = 0; step < 3; ++step) {
        const auto result = nodes.average(step, random_pair(std::uint64_t(step), layout.size()));
        all.insert(all.end(), result[0].begin(), result[0].end());
        for (const std::byte byte : nodes.messages[0]) all.push_back(float(std::to_integer<int>(byte)));
        for (const auto& residual : nodes.residuals) all.insert(all.end(), residual.begin(), residual.end());
      }
      return all;
    });
  });
}

}  // namespace
}  // namespace tacit::codec_laws
