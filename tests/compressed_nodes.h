// Simulates a compressed all-reduce among several nodes, without an engine.
#pragma once

#include <cstring>
#include <memory>
#include <vector>

#include "algorithms/compression/codec.h"

namespace tacit::test {

using Vectors = std::vector<std::vector<float>>;

class CompressedNodes {
 public:
  CompressedNodes(const CodecConfig& codec, const Layout& layout, std::size_t count) : codec_(codec) {
    for (std::size_t k = 0; k < count; ++k) compressors.push_back(codec.make_compressor(layout));
    messages.resize(count);
    if (codec.needs_error_feedback) residuals.assign(count, std::vector<float>(layout.size()));
  }

  // Runs all passes and returns each node's result.
  Vectors average(long step, const Vectors& vectors, float residual_scale = 1) {
    bytes = 0;
    for (int pass = 0; pass < codec_.num_passes; ++pass) {
      for (std::size_t k = 0; k < compressors.size(); ++k) {
        CodecInput source{vectors[k]};
        if (codec_.needs_error_feedback) source = {vectors[k], residuals[k], residual_scale};
        compressors[k]->encode(pass, keys(step, k), source, messages[k]);
      }
      bytes += messages[0].size();
      if (!codec_.is_summable) continue;
      mean = mean_message();
      for (auto& compressor : compressors) compressor->receive_pass(pass, mean);
    }
    return decode_all(vectors);
  }

  static StepKeys keys(long step, std::size_t node) {
    const auto at = static_cast<std::uint64_t>(step);
    return {step, Key{7}.at(node).at(at), Key{7}.at(at)};
  }

  std::vector<std::unique_ptr<Compressor>> compressors;
  std::vector<Bytes> messages;  // of the last pass
  Bytes mean;                   // of the messages, if they are summable
  Vectors residuals;            // empty for an unbiased codec
  std::size_t bytes = 0;        // sent by the first node, over all passes

 private:
  [[nodiscard]] Bytes mean_message() const {
    std::vector<float> sum(messages[0].size() / sizeof(float)), x(sum.size());
    for (const Bytes& message : messages) {
      if (!x.empty()) std::memcpy(x.data(), message.data(), message.size());
      for (std::size_t i = 0; i < x.size(); ++i) sum[i] += x[i];
    }
    for (float& value : sum) value /= static_cast<float>(messages.size());
    const auto bytes_of_sum = std::as_bytes(std::span(sum));
    return {bytes_of_sum.begin(), bytes_of_sum.end()};
  }

  [[nodiscard]] Vectors decode_all(const Vectors& vectors) const {
    Vectors result;
    for (std::size_t k = 0; k < compressors.size(); ++k) {
      std::vector<float> sum = vectors[k];
      if (!codec_.decodes_correction) sum.assign(sum.size(), 0.0f);
      if (codec_.is_summable) {
        compressors[k]->decode(mean, 1, sum);
      } else {
        for (const Bytes& message : messages) compressors[k]->decode(message, 1, sum);
        for (float& value : sum) value /= static_cast<float>(messages.size());
      }
      result.push_back(std::move(sum));
    }
    return result;
  }

  const CodecConfig& codec_;
};

}  // namespace tacit::test
