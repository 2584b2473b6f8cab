// The `sparse` codec: top-k per chunk, with Elias-Fano indices and values of 1, 2 or 4 bits.
#include "algorithms/compression/sparse_codec.h"

#include <array>
#include <numbers>

#include "algorithms/compression/factories.h"
#include "algorithms/compression/sparse.h"
#include "kernels/elias_fano.h"
#include "kernels/float16.h"
#include "kernels/signs.h"

namespace tacit::codec {
namespace sparse {
namespace {

using kernels::Magnitude;
using kernels::Selection;
using Levels = std::array<float, max_levels>;

// Returns false without error feedback, or if the input is the residual, which then holds the whole vector.
bool needs_accumulation(const CodecInput& v) {
  return !v.residual.empty() && v.residual.data() != v.input.data();
}

constexpr std::size_t run = 8, elements_per_run = 512;
using Samples = std::array<float, max_chunk_size / elements_per_run * run>;

// Samples short, evenly spaced runs of a chunk. Returns no samples if the chunk is small.
ConstVec sample(const CodecInput& v, Samples& samples) {
  constexpr std::size_t stride = elements_per_run - run;  // visits different columns of power-of-two matrices
  const std::size_t count = v.input.size() / elements_per_run * run;
  for (std::size_t i = 0; i < count; ++i) {
    const std::size_t at = i / run * stride + i % run;
    samples[i] = needs_accumulation(v) ? v.input[at] + v.decay * v.residual[at] : v.input[at];
  }
  return {samples.data(), count};
}

// Drops all but the k largest entries, and restores the others to the residual if they were taken out of it.
void prune(Selection& selection, std::size_t k, const CodecInput& v) {
  if (selection.count <= k) return;
  const kernels::Cutoff cutoff = kernels::nth_largest({selection.values.data(), selection.count}, k);
  if (needs_accumulation(v)) return keep_largest(selection, cutoff, v.residual);
  kernels::keep_above(cutoff.magnitude - 1, selection);
  if (selection.count > k) keep_largest(selection, cutoff, {});  // breaks ties
}

// Selects the k largest nonzero elements of a chunk and accumulates the rest into the residual. A sampled
// threshold usually admits enough candidates in one pass. Otherwise it is lowered, so the result is exact.
void select_largest(const CodecInput& v, std::size_t k, Selection& selection) {
  const std::size_t size = v.input.size();
  Samples storage;
  const ConstVec samples = sample(v, storage);
  const double expected = static_cast<double>(k * samples.size()) / static_cast<double>(size);
  auto rank = static_cast<std::size_t>(expected + 2 * std::sqrt(expected)) + 2;
  selection.reserve(size);
  for (bool is_first = true;; is_first = false, rank *= 3) {
    const Magnitude threshold =
        rank > samples.size() ? 0 : std::max(0, kernels::nth_largest(samples, rank).magnitude - 1);
    selection.count = 0;
    if (is_first && needs_accumulation(v)) {
      kernels::extract_above({v.input.data(), v.residual.data(), v.decay}, {0, size}, threshold, selection);
    } else {
      kernels::select_above(compensated_input(v).data(), {0, size}, threshold, selection);
    }
    if (selection.count >= k || threshold == 0) break;
    keep_largest(selection, {std::numeric_limits<Magnitude>::max(), 0}, v.residual);  // restores all
  }
  prune(selection, k, v);
}

// Assigns magnitudes to equally wide bins, starting at the smallest. Each level is the mean of its bin, which
// makes the codec a contraction for any input.
class Quantizer {
 public:
  Quantizer(ConstVec values, std::size_t levels) : last_(static_cast<double>(levels - 1)) {
    if (values.empty()) return;
    const double mean = kernels::absolute_sum(values) / static_cast<double>(values.size());
    if (levels == 1) {
      levels_[0] = to_level(mean);
      return;
    }
    for (const float x : values) smallest_ = std::min(smallest_, double{std::abs(x)});
    // This width is nearly optimal for Gaussian values and for their tails.
    if (mean > smallest_) inverse_width_ = static_cast<double>(levels + 2) / (5 * (mean - smallest_));
    std::array<double, max_levels> sums{}, counts{};
    for (const float x : values) {
      const unsigned b = bin(x);
      sums[b] += std::abs(x);
      ++counts[b];
    }
    for (std::size_t b = 0; b < levels; ++b) levels_[b] = to_level(sums[b] / std::max(1.0, counts[b]));
  }

  [[nodiscard]] const Levels& levels() const { return levels_; }
  // Returns the bin of a value. NaN belongs to the last one.
  [[nodiscard]] unsigned bin(float x) const {
    return last_ == 0 ? 0
                      : static_cast<unsigned>(std::min(last_, (std::abs(x) - smallest_) * inverse_width_));
  }

 private:
  // Rounds to bf16 without overflow. A non-finite mean becomes NaN, which decoders reject.
  static float to_level(double mean) {
    float level = std::min(encode_scale(mean), 0x1.fep127F);
    kernels::round(DType::bf16, &level, 1);
    return level;
  }

  double last_, smallest_ = std::numeric_limits<double>::infinity(), inverse_width_ = 0;
  Levels levels_{};
};

// Where the entries of a chunk go, and their quantization error.
struct PayloadOutput {
  std::span<std::byte> bytes;  // zeroed
  Vec residual;
};

// Stores of bytes may alias anything, so the loops read only local variables.
void write_payload(const Selection& selection, const Quantizer& shared, Payload payload,
                   PayloadOutput output) {
  const auto [out, residual] = output;
  const Quantizer quantizer = shared;
  const std::span indices(selection.indices.data(), selection.count);
  const float* const values = selection.values.data();
  const std::uint32_t field_mask = (1U << payload.field_bits()) - 1;
  std::uint64_t pending = 0;
  std::size_t written = 0;
  int pending_bits = 0;
  for (std::size_t i = 0; i < indices.size(); ++i) {
    const float x = values[i];
    const std::uint32_t index = indices[i], bin = quantizer.bin(x);
    if (!residual.empty()) residual[index] = x - std::copysign(quantizer.levels()[bin], x);
    const std::uint64_t field = (index << payload.value_bits | bin << 1 | (x > 0 ? 1U : 0U)) & field_mask;
    pending |= field << pending_bits;
    pending_bits += payload.field_bits();
    if (pending_bits < 32) continue;
    store_value(static_cast<std::uint32_t>(pending), out, std::exchange(written, written + 4));
    pending >>= 32;
    pending_bits -= 32;
  }
  std::memcpy(out.data() + written, &pending, (pending_bits + 7) / 8);
  if (payload.is_dense()) return;
  for (std::size_t i = 0; i < indices.size(); ++i) {
    const std::size_t bit = payload.bitmap_start() + i + (indices[i] >> payload.low_bits);
    out[bit / 8] |= std::byte(1U << bit % 8);
  }
}

// Encodes one chunk into zeroed bytes.
void encode_chunk(const ChunkFormat& format, const CodecInput& v, std::span<std::byte> out,
                  Selection& selection) {
  Payload payload = format.payload;
  select_largest(v, payload.capacity, selection);
  if (payload.is_dense() && selection.count < format.size) {
    out[format.flag_offset()] = std::byte{1};
    payload = format.fallback();
    prune(selection, payload.capacity, v);
  }
  const Vec values(selection.values.data(), selection.count);
  const Quantizer quantizer(values, format.levels);
  kernels::pack(DType::bf16, quantizer.levels().data(), format.levels, out.data());
  out = out.subspan(format.payload_offset());
  if (payload.is_dense() && payload.value_bits == 1) {
    kernels::extract_signs(values, quantizer.levels()[0], out.data(), 0);
    if (!v.residual.empty()) std::ranges::copy(values, v.residual.begin());
  } else {
    write_payload(selection, quantizer, payload, {out, v.residual});
  }
}

// A view of one untrusted chunk of the right length.
class ChunkReader {
 public:
  ChunkReader(const ChunkFormat& format, ByteView chunk)
      : size_(format.size), payload_(format.payload), bytes_(chunk.subspan(format.payload_offset())) {
    kernels::unpack(DType::bf16, chunk.data(), format.levels, levels_.data());
    const int flag = payload_.is_dense() ? std::to_integer<int>(chunk[format.flag_offset()]) : 0;
    if (flag > 1) fail("sparse: a fallback flag must be 0 or 1, got {}", flag);
    if (flag == 1) payload_ = format.fallback();
  }

  // Throws Error if the chunk is malformed.
  void validate() const {
    for (const float level : levels_) expect_scale("sparse", level);
    if (payload_.is_dense()) return expect_zeros(payload_.bitmap_start(), 8 * bytes_.size());
    kernels::EliasFanoDecoder decoder(entries());
    for (std::size_t min_index = 0; !decoder.is_done();) {
      const auto block = decoder.next();
      if (decoder.count() > payload_.capacity)
        fail("sparse: a chunk must have at most {} entries, got {}", payload_.capacity, decoder.count());
      for (const std::uint32_t entry : block) {
        const std::size_t index = entry >> payload_.value_bits;
        if (index < min_index || index >= size_) {
          fail("sparse: an index must be at least {} and less than {}, got {}", min_index, size_, index);
        }
        min_index = index + 1;
      }
    }
    expect_zeros(decoder.count() * payload_.field_bits(), payload_.bitmap_start());
  }

  // Computes sum += weight * decoded. The chunk must be valid.
  void add_to(Vec sum, float weight) const {
    Values values;
    for (std::size_t c = 0; c < values.size(); ++c)
      values[c] = (c % 2 == 1 ? weight : -weight) * levels_[c / 2];
    if (const int bits = payload_.value_bits; !payload_.is_dense()) {
      bits == 1 ? scatter<1>(values, sum) : bits == 2 ? scatter<2>(values, sum) : scatter<4>(values, sum);
    } else if (bits == 1) {
      kernels::add_signs(bytes_.data(), 0, values[1], sum);
    } else {
      for (std::size_t i = 0; i < size_; ++i) sum[i] += values[read(i * bits, bits)];
    }
  }

 private:
  using Values = std::array<float, 2 * max_levels>;  // by code

  // Describes the entries of an indexed payload, each of which is index << value_bits | code.
  [[nodiscard]] kernels::EliasFano entries() const {
    return {bytes_, payload_.capacity, payload_.field_bits()};
  }

  template <int value_bits>
  void scatter(const Values& values, Vec sum) const {
    constexpr std::size_t ahead = 16;
    for (kernels::EliasFanoDecoder decoder(entries()); !decoder.is_done();) {
      const auto block = decoder.next();
      for (std::size_t i = 0; i < block.size(); ++i) {
        if (i + ahead < block.size()) __builtin_prefetch(&sum[block[i + ahead] >> value_bits], 1);
        sum[block[i] >> value_bits] += values[block[i] % (1U << value_bits)];
      }
    }
  }

  // Reads up to 56 bits. Bits beyond the end are zero.
  [[nodiscard]] std::uint64_t read(std::size_t bit, std::size_t width) const {
    std::uint64_t word = 0;
    if (bit / 8 + sizeof word <= bytes_.size()) {
      word = load_value<std::uint64_t>(bytes_, bit / 8);
    } else {
      for (std::size_t i = bytes_.size(); i > bit / 8; --i) word = word << 8 | std::uint64_t(bytes_[i - 1]);
    }
    return word >> bit % 8 & ((std::uint64_t{1} << width) - 1);
  }

  void expect_zeros(std::size_t begin, std::size_t end) const {
    for (std::size_t bit = begin; bit < end; bit += 56) {
      if (read(bit, std::min<std::size_t>(56, end - bit)) != 0) fail("sparse: unused bits must be zero");
    }
  }

  std::size_t size_;
  Payload payload_;
  ByteView bytes_;
  Levels levels_{};
};

void expect_value_bits(int bits) {
  if (bits != 1 && bits != 2 && bits != 4) fail("sparse: bits must be 1, 2 or 4, got {}", bits);
}

MessageFormat parse_header(ByteView message, std::size_t elements) {
  if (message.size() < header_bytes)
    fail("sparse: a message must have at least {} bytes, got {}", header_bytes, message.size());
  const Setting setting{load_value<std::uint16_t>(message, 0) + 1U, load_value<std::uint8_t>(message, 2)};
  expect_value_bits(setting.bits);
  const MessageFormat format(elements, setting);
  expect_bytes("sparse", message, format.bytes());
  return format;
}

SparseChunks describe(const MessageFormat& format, ChunkRange range, ByteView message) {
  const ChunkFormat& chunk = format.chunk(range.first);
  return {range.count,
          chunk.size,
          chunk.payload.capacity,
          chunk.payload.is_dense() ? chunk.fallback().capacity : 0,
          chunk.levels,
          chunk.payload.value_bits,
          chunk.bytes(),
          const_cast<std::byte*>(message.data()) + format.first_byte(range.first)};
}

ChunkFormat chunk_format(const SparseChunks& chunks) {
  return {chunks.size, chunks.levels,
          chunks.entries == chunks.size ? Payload::dense(chunks.size, chunks.bits)
                                        : Payload::indexed(chunks.size, chunks.entries, chunks.bits)};
}

std::span<std::byte> chunk_bytes(const SparseChunks& chunks, std::size_t index) {
  return {static_cast<std::byte*>(chunks.data) + index * chunks.chunk_bytes, chunks.chunk_bytes};
}

class SparseCompressor final : public Compressor {
 public:
  explicit SparseCompressor(Setting setting) : setting_(setting) {}

  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    const MessageFormat format(v.input.size(), setting_);
    out.resize(format.bytes());
    const MessageWriter writer(format, out);
    for (std::size_t c = 0; c < format.chunks(); ++c) {
      const ChunkFormat& chunk = format.chunk(c);
      const std::size_t first = format.first_element(c);
      const Vec residual = v.residual.empty() ? Vec{} : v.residual.subspan(first, chunk.size);
      encode_chunk(chunk, {v.input.subspan(first, chunk.size), residual, v.decay},
                   format.bytes_of(c, writer.bytes()), selection_);
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    const MessageReader reader(message, sum.size());
    reader.validate();
    reader.add_to(reader.all(), weight, {sum.data(), sum.size()});
  }

 private:
  Setting setting_;
  Selection selection_;
};

// Estimates Codec::contraction. One bit preserves (2 phi(z))^2 / density of the squared norm, where z is the
// threshold, and each further bit recovers two thirds of the remaining quantization error.
double gaussian_contraction(double density, int bits) {
  const double z = normal_threshold(density), selected = topk_energy_fraction(density);
  const double one_bit = 2 * std::exp(-z * z) / (std::numbers::pi * density);
  return selected - (selected - one_bit) / std::pow(3, bits - 1);
}

}  // namespace

Setting setting_within(std::size_t elements, double budget) {
  // The bits per element at which indexed 1-bit values overtake dense 1-bit values, and indexed 4-bit values
  // overtake dense 2-bit values.
  constexpr double indexed_1_bit = 1.125, indexed_4_bits = 3.125;
  const auto fits = [&](Setting setting) {
    return 8 * static_cast<double>(MessageFormat(elements, setting).bytes()) <=
           budget * static_cast<double>(elements);
  };
  const int bits = budget < indexed_4_bits ? 1 : 4;
  const Setting dense{max_chunk_size, indexed_1_bit <= budget && budget < indexed_4_bits ? 2 : bits};
  if (budget == dense.bits || fits(dense)) return dense;
  const std::size_t entries = largest_fitting(max_chunk_size * 2 / 3, [&](std::size_t n) {
    return fits({n, bits});
  });
  return entries > 0 ? Setting{entries, bits} : Setting{1, 1};
}

void encode_chunks(const SparseChunks& chunks, float* values, Selection& scratch) {
  for (std::size_t c = 0; c < chunks.count; ++c) {
    const Vec part(values + c * chunks.size, chunks.size);
    encode_chunk(chunk_format(chunks), {part, part, 0}, chunk_bytes(chunks, c), scratch);
  }
}

void decode_chunks(const SparseChunks& chunks, float weight, float* sum) {
  for (std::size_t c = 0; c < chunks.count; ++c)
    ChunkReader(chunk_format(chunks), chunk_bytes(chunks, c))
        .add_to(Vec(sum + c * chunks.size, chunks.size), weight);
}

MessageReader::MessageReader(ByteView bytes, std::size_t elements)
    : format_(parse_header(bytes, elements)), bytes_(bytes) {}

void MessageReader::validate() const {
  for (std::size_t c = 0; c < format_.chunks(); ++c)
    ChunkReader(format_.chunk(c), format_.bytes_of(c, bytes_)).validate();
}

void MessageReader::add_to(ChunkRange range, float weight, Buffer sum) const {
  const Vec values = sum.span();
  for (std::size_t c = range.first, done = 0; c < range.first + range.count;
       done += format_.chunk(c++).size) {
    const ChunkFormat& chunk = format_.chunk(c);
    ChunkReader(chunk, format_.bytes_of(c, bytes_)).add_to(values.subspan(done, chunk.size), weight);
  }
}

void MessageReader::append_terms(std::size_t first, float weight,
                                 std::vector<tacit_sparse_term>& terms) const {
  const std::size_t longer = format_.long_chunks();
  for (const ChunkRange range : {ChunkRange{0, longer}, ChunkRange{longer, format_.chunks() - longer}}) {
    if (range.count > 0)
      terms.push_back({first + format_.first_element(range.first), weight, describe(format_, range, bytes_)});
  }
}

void MessageWriter::clear() const {
  std::ranges::fill(bytes_, std::byte{0});
  store_value(static_cast<std::uint16_t>(format_.setting().entries - 1), bytes_, 0);
  store_value(static_cast<std::uint8_t>(format_.setting().bits), bytes_, 2);
}

void MessageWriter::encode(ChunkRange range, Buffer values, Selection& scratch) const {
  const Vec all = values.span();
  for (std::size_t c = range.first, done = 0; c < range.first + range.count;
       done += format_.chunk(c++).size) {
    const Vec part = all.subspan(done, format_.chunk(c).size);
    encode_chunk(format_.chunk(c), {part, part, 0}, format_.bytes_of(c, bytes_), scratch);
  }
}

}  // namespace sparse

std::unique_ptr<Codec> make_sparse(Args& args) {
  using namespace sparse;
  const double density =
      args.number("density", 0.01, "Fraction of the elements to send", positive_fraction());
  const auto bits = static_cast<int>(args.integer("bits", 1, "Bits per value: 1, 2 or 4", between(1, 4)));
  expect_value_bits(bits);
  const Setting setting{std::max<std::size_t>(1, std::lround(density * max_chunk_size)), bits};
  auto codec = biased_codec(args, 0.95);
  codec->make_compressor = [=](const Layout&) { return std::make_unique<SparseCompressor>(setting); };
  codec->message_bytes = [=](const Layout& layout) { return MessageFormat(layout.size(), setting).bytes(); };
  codec->sparse_setting = setting;
  codec->contraction = [=](const Layout&) { return gaussian_contraction(density, bits); };
  codec->encode_cost = {.vector_copies = 2.3, .message_copies = 100};
  codec->decode_cost = {.message_copies = 120, .max_vector_copies = 2};
  return codec;
}

}  // namespace tacit::codec
