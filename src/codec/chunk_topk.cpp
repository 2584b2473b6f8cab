#include <algorithm>
#include <array>
#include <cmath>

#include "codec/sparse.h"
#include "math/packing.h"

namespace tacit::codec {
namespace {

constexpr std::size_t side = 64,
                      most = side * side;  // elements per chunk: a matrix tile, or a run of the same size
constexpr int place_bits = 12, code_bits = 2;
constexpr std::size_t codes = 4;  // each code decodes to the mean of the values assigned to it

constexpr std::size_t bytes_of_bits(std::size_t bits) {
  return (bits + 7) / 8;
}

// The location of a chunk in the vector and the number of its elements that are sent.
struct Chunk {
  std::size_t offset, rows, cols, row_step, picked;

  [[nodiscard]] std::size_t size() const { return rows * cols; }
  [[nodiscard]] std::size_t at(std::size_t place) const {
    return offset + place / cols * row_step + place % cols;
  }
  [[nodiscard]] std::size_t places_bytes() const { return bytes_of_bits(picked * place_bits); }
  [[nodiscard]] std::size_t bytes() const {
    return codes * sizeof(float) + places_bytes() + bytes_of_bits(picked * code_bits);
  }
};

std::vector<Chunk> chunks_of(const Layout& layout, std::size_t largest) {
  std::vector<Chunk> chunks;
  const auto add = [&](Chunk chunk) {
    chunk.picked = std::max<std::size_t>(1, chunk.size() * largest / most);
    chunks.push_back(chunk);
  };
  for (const Part& part : layout.parts) {
    const std::size_t tall = part.rows > 1 ? side : 1, wide = part.rows > 1 ? side : most;
    for (std::size_t i = 0; i < part.rows; i += tall) {
      for (std::size_t j = 0; j < part.cols; j += wide) {
        add({part.offset + i * part.cols + j, std::min(tall, part.rows - i), std::min(wide, part.cols - j),
             part.cols, 0});
      }
    }
  }
  return chunks;
}

// Bit packing for small integers, least significant bit first.
void put_bits(std::byte* out, std::size_t at, int bits, unsigned value) {
  for (int k = 0; k < bits; ++k, ++at) {
    if ((value >> k & 1U) != 0) out[at / 8] |= std::byte(1U << at % 8);
  }
}
unsigned bits_at(const std::byte* in, std::size_t at, int bits) {
  unsigned value = 0;
  for (int k = 0; k < bits; ++k, ++at) value |= (std::to_integer<unsigned>(in[at / 8]) >> at % 8 & 1U) << k;
  return value;
}

// The 2-bit quantization of the selected values of a chunk.
struct Table {
  std::array<float, codes> means{};
  std::array<unsigned, most> of{};  // the code of each value

  explicit Table(ConstVec picked) {
    double mean = 0, square = 0;
    for (const float v : picked) mean += v;
    mean /= static_cast<double>(picked.size());
    for (const float v : picked) square += (v - mean) * (v - mean);
    const double step = 1.5 * std::sqrt(square / static_cast<double>(picked.size()));
    std::array<double, codes> sums{}, counts{};
    for (std::size_t k = 0; k < picked.size(); ++k) {
      const double level = step > 0 ? std::round((picked[k] - mean) / step + 2) : 2;
      of[k] = static_cast<unsigned>(std::isfinite(level) ? std::clamp(level, 0.0, codes - 1.0) : 0);
      sums[of[k]] += picked[k];
      ++counts[of[k]];
    }
    for (std::size_t c = 0; c < codes; ++c) {
      if (counts[c] > 0) means[c] = static_cast<float>(sums[c] / counts[c]);
    }
  }
};

// Scratch space for one chunk. It is thread-local because a node has one compressor per slice.
struct Desk {
  std::array<float, most> all{}, picked{};
  std::array<unsigned, most> places{};

  static Desk& of_thread() {
    thread_local Desk desk;
    return desk;
  }
};

// SparseLoCo (Sarfi et al. 2025): top-k per chunk, quantized to two bits.
class ChunkCoder final : public Coder {
 public:
  ChunkCoder(const Layout& layout, std::size_t largest) : chunks_(chunks_of(layout, largest)) {}

  void write(int /*pass*/, const StepKeys& /*now*/, const Source& v, Bytes& out) override {
    const ConstVec said = taken(v, 0, v.fresh.size());
    out.assign(bytes(chunks_), std::byte{0});
    std::byte* to = out.data();
    Desk& desk = Desk::of_thread();
    for (const Chunk& chunk : chunks_) {
      pick(chunk, said, desk);
      const Table table({desk.picked.data(), chunk.picked});
      std::memcpy(to, table.means.data(), sizeof table.means);
      std::byte *const places = to + sizeof table.means, *const values = places + chunk.places_bytes();
      for (std::size_t k = 0; k < chunk.picked; ++k) {
        put_bits(places, k * place_bits, place_bits, desk.places[k]);
        put_bits(values, k * code_bits, code_bits, table.of[k]);
        if (!v.memory.empty()) v.memory[chunk.at(desk.places[k])] -= table.means[table.of[k]];
      }
      to += chunk.bytes();
    }
  }

  void read(ByteView message, float weight, Vec sum) const override {
    expect_bytes("chunk_topk", message, bytes(chunks_));
    std::size_t at = 0;
    for (const Chunk& chunk : chunks_) check(chunk, message.subspan(std::exchange(at, at + chunk.bytes())));
    at = 0;
    for (const Chunk& chunk : chunks_) {
      const std::byte *const table = message.data() + at, *const places = table + codes * sizeof(float);
      const std::byte* const values = places + chunk.places_bytes();
      for (std::size_t k = 0; k < chunk.picked; ++k) {
        const unsigned code = bits_at(values, k * code_bits, code_bits);
        sum[chunk.at(bits_at(places, k * place_bits, place_bits))] +=
            weight * number_at<float>(message, at + code * sizeof(float));
      }
      at += chunk.bytes();
    }
  }

  static std::size_t bytes(const std::vector<Chunk>& chunks) {
    std::size_t sum = 0;
    for (const Chunk& chunk : chunks) sum += chunk.bytes();
    return sum;
  }

 private:
  // Selects the largest magnitudes in index order. Ties go to the lower index.
  static void pick(const Chunk& chunk, ConstVec v, Desk& desk) {
    for (std::size_t place = 0; place < chunk.size(); ++place) desk.all[place] = v[chunk.at(place)];
    const kernels::Rank rank = kernels::nth_largest({desk.all.data(), chunk.size()}, chunk.picked);
    std::size_t ties = rank.ties, count = 0;
    for (std::size_t place = 0; place < chunk.size(); ++place) {
      const kernels::Magnitude size = kernels::magnitude(desk.all[place]);
      const bool tie = size == rank.magnitude;
      if (size < rank.magnitude || (tie && ties == 0)) continue;
      if (tie) --ties;
      desk.places[count] = static_cast<unsigned>(place);
      desk.picked[count++] = desk.all[place];
      if (count == chunk.picked) break;
    }
  }

  static void check(const Chunk& chunk, ByteView message) {
    for (std::size_t c = 0; c < codes; ++c) {
      const auto mean = number_at<float>(message, c * sizeof(float));
      if (!std::isfinite(mean)) fail("chunk_topk: a mean must be finite, got {}", mean);
    }
    const std::byte* const places = message.data() + codes * sizeof(float);
    std::size_t least = 0;
    for (std::size_t k = 0; k < chunk.picked; ++k) {
      const unsigned place = bits_at(places, k * place_bits, place_bits);
      if (place < least || place >= chunk.size())
        fail("chunk_topk: an index must be at least {} and less than {}, got {}", least, chunk.size(), place);
      least = place + 1;
    }
  }

  const std::vector<Chunk> chunks_;
};

class ChunkTopk final : public Biased {
 public:
  explicit ChunkTopk(Args& args)
      : largest_(
            args.size("k", 64, "Number of elements sent per chunk of 4,096", static_cast<double>(most))) {
    read_keep(args, 0.95);
  }

  std::unique_ptr<Coder> start(const Layout& layout) const override {
    return std::make_unique<ChunkCoder>(layout, largest_);
  }
  std::size_t bytes(const Layout& layout) const override {
    return ChunkCoder::bytes(chunks_of(layout, largest_));
  }
  double contraction(const Layout& /*layout*/) const override {
    constexpr double kept = 0.9;  // fraction of the squared norm that survives 2-bit quantization
    return kept * length_of_largest(static_cast<double>(largest_) / static_cast<double>(most));
  }

 private:
  std::size_t largest_;
};

}  // namespace

std::unique_ptr<Codec> make_chunk_topk(Args& args) {
  return make<ChunkTopk>(args);
}

}  // namespace tacit::codec
