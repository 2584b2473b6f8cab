#include <algorithm>
#include <array>
#include <cmath>

#include "algorithms/compression/factories.h"
#include "algorithms/compression/sparse.h"
#include "kernels/quantize.h"

namespace tacit::codec {
namespace {

constexpr std::size_t tile_size = 64;
constexpr std::size_t chunk_size = tile_size * tile_size;  // a matrix tile, or a run of the same size
constexpr int index_bits = 12, code_bits = 2;
constexpr std::size_t num_codes = 4;  // each code decodes to the mean of the values assigned to it
constexpr std::size_t codebook_bytes = num_codes * sizeof(float);

// The location of a chunk in the vector and the number of its elements that are sent.
struct Tile {
  std::size_t offset, rows, cols, row_stride, selected;

  [[nodiscard]] std::size_t size() const { return rows * cols; }
  [[nodiscard]] std::size_t at(std::size_t index) const {
    return offset + index / cols * row_stride + index % cols;
  }
  [[nodiscard]] std::size_t index_bytes() const { return kernels::packed_bytes(selected, index_bits); }
  [[nodiscard]] std::size_t bytes() const {
    return codebook_bytes + index_bytes() + kernels::packed_bytes(selected, code_bits);
  }
};

std::vector<Tile> make_chunks(const Layout& layout, std::size_t top_k) {
  std::vector<Tile> chunks;
  for (const TensorInfo& tensor : layout.tensors) {
    const std::size_t tile_rows = tensor.rows > 1 ? tile_size : 1;
    const std::size_t tile_cols = tensor.rows > 1 ? tile_size : chunk_size;
    for (std::size_t i = 0; i < tensor.rows; i += tile_rows) {
      for (std::size_t j = 0; j < tensor.cols; j += tile_cols) {
        const std::size_t rows = std::min(tile_rows, tensor.rows - i),
                          cols = std::min(tile_cols, tensor.cols - j);
        const std::size_t selected = std::max<std::size_t>(1, rows * cols * top_k / chunk_size);
        chunks.push_back({tensor.offset + i * tensor.cols + j, rows, cols, tensor.cols, selected});
      }
    }
  }
  return chunks;
}

// Bit packing for small integers, least significant bit first.
void write_bits(std::byte* out, std::size_t at, int bits, unsigned value) {
  for (int k = 0; k < bits; ++k, ++at) {
    if ((value >> k & 1U) != 0) out[at / 8] |= std::byte(1U << at % 8);
  }
}
unsigned read_bits(const std::byte* in, std::size_t at, int bits) {
  unsigned value = 0;
  for (int k = 0; k < bits; ++k, ++at) value |= (std::to_integer<unsigned>(in[at / 8]) >> at % 8 & 1U) << k;
  return value;
}

// The 2-bit quantization of the selected values of a chunk.
struct Codebook {
  std::array<float, num_codes> means{};
  std::array<unsigned, chunk_size> codes{};  // the code of each value

  explicit Codebook(ConstVec selected) {
    double mean = 0, square = 0;
    for (const float v : selected) mean += v;
    mean /= static_cast<double>(selected.size());
    for (const float v : selected) square += (v - mean) * (v - mean);
    const double step = 1.5 * std::sqrt(square / static_cast<double>(selected.size()));
    std::array<double, num_codes> sums{}, counts{};
    for (std::size_t k = 0; k < selected.size(); ++k) {
      const double level = step > 0 ? std::round((selected[k] - mean) / step + 2) : 2;
      codes[k] = static_cast<unsigned>(std::isfinite(level) ? std::clamp(level, 0.0, num_codes - 1.0) : 0);
      sums[codes[k]] += selected[k];
      ++counts[codes[k]];
    }
    for (std::size_t c = 0; c < num_codes; ++c) {
      if (counts[c] > 0) means[c] = static_cast<float>(sums[c] / counts[c]);
    }
  }
};

// Scratch space for one chunk. It is thread-local because a node has one compressor per slice.
struct Scratch {
  std::array<float, chunk_size> all{}, selected{};
  std::array<unsigned, chunk_size> indices{};
};

// SparseLoCo (Sarfi et al. 2025): top-k per chunk, quantized to two bits.
class ChunkTopkCompressor final : public Compressor {
 public:
  ChunkTopkCompressor(const Layout& layout, std::size_t top_k) : chunks_(make_chunks(layout, top_k)) {}

  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    const ConstVec input = accumulate_input(v, 0, v.input.size());
    out.assign(bytes(chunks_), std::byte{0});
    std::byte* to = out.data();
    thread_local Scratch scratch;
    for (const Tile& chunk : chunks_) {
      select(chunk, input, scratch);
      const Codebook codebook({scratch.selected.data(), chunk.selected});
      std::memcpy(to, codebook.means.data(), codebook_bytes);
      std::byte *const indices = to + codebook_bytes, *const values = indices + chunk.index_bytes();
      for (std::size_t k = 0; k < chunk.selected; ++k) {
        write_bits(indices, k * index_bits, index_bits, scratch.indices[k]);
        write_bits(values, k * code_bits, code_bits, codebook.codes[k]);
        if (!v.residual.empty())
          v.residual[chunk.at(scratch.indices[k])] -= codebook.means[codebook.codes[k]];
      }
      to += chunk.bytes();
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    expect_bytes("chunk_topk", message, bytes(chunks_));
    std::size_t at = 0;
    for (const Tile& chunk : chunks_) validate(chunk, message.subspan(std::exchange(at, at + chunk.bytes())));
    at = 0;
    for (const Tile& chunk : chunks_) {
      const std::byte* const indices = message.data() + at + codebook_bytes;
      const std::byte* const values = indices + chunk.index_bytes();
      for (std::size_t k = 0; k < chunk.selected; ++k) {
        const unsigned code = read_bits(values, k * code_bits, code_bits);
        sum[chunk.at(read_bits(indices, k * index_bits, index_bits))] +=
            weight * load_value<float>(message, at + code * sizeof(float));
      }
      at += chunk.bytes();
    }
  }

  static std::size_t bytes(const std::vector<Tile>& chunks) {
    std::size_t sum = 0;
    for (const Tile& chunk : chunks) sum += chunk.bytes();
    return sum;
  }

 private:
  // Selects the largest magnitudes in index order. Ties go to the lower index.
  static void select(const Tile& chunk, ConstVec v, Scratch& scratch) {
    for (std::size_t index = 0; index < chunk.size(); ++index) scratch.all[index] = v[chunk.at(index)];
    kernels::Cutoff cutoff = kernels::nth_largest({scratch.all.data(), chunk.size()}, chunk.selected);
    std::size_t count = 0;
    for (std::size_t index = 0; index < chunk.size(); ++index) {
      const kernels::Magnitude size = kernels::magnitude(scratch.all[index]);
      const bool tie = size == cutoff.magnitude;
      if (size < cutoff.magnitude || (tie && cutoff.ties == 0)) continue;
      if (tie) --cutoff.ties;
      scratch.indices[count] = static_cast<unsigned>(index);
      scratch.selected[count++] = scratch.all[index];
      if (count == chunk.selected) break;
    }
  }

  static void validate(const Tile& chunk, ByteView message) {
    for (std::size_t c = 0; c < num_codes; ++c) {
      const auto mean = load_value<float>(message, c * sizeof(float));
      if (!std::isfinite(mean)) fail("chunk_topk: a mean must be finite, got {}", mean);
    }
    const std::byte* const indices = message.data() + codebook_bytes;
    std::size_t min_index = 0;
    for (std::size_t k = 0; k < chunk.selected; ++k) {
      const unsigned index = read_bits(indices, k * index_bits, index_bits);
      if (index < min_index || index >= chunk.size())
        fail("chunk_topk: an index must be at least {} and less than {}, got {}", min_index, chunk.size(),
             index);
      min_index = index + 1;
    }
  }

  const std::vector<Tile> chunks_;
};

}  // namespace

std::unique_ptr<CodecConfig> make_chunk_topk(Args& args) {
  const std::size_t k = args.size("k", 64, "Number of elements sent per chunk of 4,096", chunk_size);
  auto codec = biased_codec(args, 0.95);
  codec->make_compressor = [=](const Layout& layout) {
    return std::make_unique<ChunkTopkCompressor>(layout, k);
  };
  codec->message_bytes = [=](const Layout& layout) {
    return ChunkTopkCompressor::bytes(make_chunks(layout, k));
  };
  // 2-bit quantization preserves 90% of the squared norm.
  codec->contraction = [=](const Layout&) {
    return 0.9 * topk_energy_fraction(static_cast<double>(k) / chunk_size);
  };
  codec->encode_cost = {.vector_copies = 18, .message_copies = 400};
  codec->decode_cost = {.message_copies = 500, .max_vector_copies = 7};
  return codec;
}

}  // namespace tacit::codec
