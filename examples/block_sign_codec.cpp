// A codec that sends the signs of each 32 elements, and their mean magnitude.
#include <tacit/extension.h>

#include <cmath>
#include <cstring>

class BlockSign : public tacit::extension::StatelessCodec {
  struct Block {
    float magnitude = 0;
    std::uint32_t signs = 0;
  };

  std::size_t message_bytes(std::size_t elements) const override {
    return (elements + 31) / 32 * sizeof(Block);
  }
  void encode(std::span<const float> values, std::uint64_t /*seed*/,
              std::span<std::byte> message) const override {
    for (std::size_t first = 0; first < values.size(); first += 32) {
      const std::size_t count = std::min<std::size_t>(32, values.size() - first);
      Block block;
      for (std::size_t i = 0; i < count; ++i) {
        block.magnitude += std::abs(values[first + i]) / static_cast<float>(count);
        if (values[first + i] < 0) block.signs |= 1U << i;
      }
      std::memcpy(&message[first / 32 * sizeof block], &block, sizeof block);
    }
  }
  void decode(std::span<const std::byte> message, float weight, std::span<float> sum) const override {
    Block block;
    for (std::size_t i = 0; i < sum.size(); ++i) {
      if (i % 32 == 0) std::memcpy(&block, &message[i / 32 * sizeof block], sizeof block);
      sum[i] += (block.signs >> i % 32 & 1 ? -weight : weight) * block.magnitude;
    }
  }
};

TACIT_EXTENSION(BlockSign);
