// The `sparse` codec: the position and sign of the largest element in each group.
#include "algorithms/compression/sparse_codec.h"

#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"

namespace tacit::codec {
namespace sparse {
namespace {

Format read_header(ByteView message) {
  if (message.size() < header_bytes)
    fail("sparse: a message must have at least {} bytes, got {}", header_bytes, message.size());
  const Format format{load_value<std::uint16_t>(message, 0)};
  if (format.group_size < 1 || format.group_size > Format::max_group_size)
    fail("sparse: groups of {} elements are invalid", format.group_size);
  return format;
}

ByteView with_header(Format format, std::span<std::byte> message) {
  store_value(static_cast<std::uint16_t>(format.group_size), message, 0);
  return message;
}

class SparseCompressor final : public Compressor {
 public:
  explicit SparseCompressor(Format format) : format_(format) {}

  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    const std::size_t size = v.input.size();
    out.resize(message_bytes(format_, size));
    const MessageWriter writer(format_, Chunk{0, size}, out);
    for (std::size_t first = 0; first < size; first += format_.block_size()) {
      const ConstVec block = accumulate_input(v, first, std::min(format_.block_size(), size - first));
      if (v.residual.empty()) error_.assign(block.begin(), block.end());
      writer.encode(first, {v.residual.empty() ? error_.data() : &v.residual[first], block.size()});
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    const MessageReader reader(message, Chunk{0, sum.size()});
    reader.validate();
    reader.add_to(0, weight, buffer_of(sum));
  }

 private:
  Format format_;
  std::vector<float> error_;  // of one block, without error feedback
};

// Estimates CodecConfig::contraction. The largest square among n elements grows with log n; the constants are
// fitted.
double gaussian_contraction(Format format) {
  const auto size = static_cast<double>(format.group_size);
  return 1.8 * std::log1p(0.6 * size) / size;
}

}  // namespace

Extent::Extent(Chunk model_range, std::span<const std::size_t> all_cuts) : range(model_range) {
  const auto begin = std::ranges::upper_bound(all_cuts, range.offset);
  cuts = {begin, std::lower_bound(begin, all_cuts.end(), range.offset + range.size)};
}

std::size_t message_bytes(Format format, const Extent& extent) {
  std::size_t bytes = header_bytes;
  extent.for_each_segment([&](Chunk segment) { bytes += format.bytes(segment.size); });
  return bytes;
}

Format format_within(std::size_t elements, double budget) {
  const auto fits = [&](Format format) {
    return 8 * static_cast<double>(message_bytes(format, elements)) <= budget * static_cast<double>(elements);
  };
  Format format{1};
  // Bit planes are padded to 8 groups, so fewer groups would only need longer codes.
  while (!fits(format) && format.group_size < Format::max_group_size && format.groups_in(elements) > 8)
    ++format.group_size;
  return format;
}

MessageReader::MessageReader(ByteView bytes, const Extent& extent)
    : format_(read_header(bytes)), extent_(extent), bytes_(bytes) {
  expect_bytes("sparse", bytes, message_bytes(format_, extent));
}

tacit_sparse_term MessageReader::term(float weight) const {
  void* const blocks = const_cast<std::byte*>(bytes_.data()) + header_bytes;
  return {range().offset, range().size, format_.group_size, weight, blocks};
}

template <class Body>
void MessageReader::for_each_term(float weight, const Body& body) const {
  auto* blocks = static_cast<std::byte*>(term(weight).data);
  extent_.for_each_segment([&](Chunk segment) {
    body(tacit_sparse_term{segment.offset, segment.size, format_.group_size, weight, blocks});
    blocks += format_.bytes(segment.size);
  });
}

void MessageReader::validate() const {
  const std::size_t block_bytes = format_.bytes(format_.block_size());
  for_each_term(1, [&](const tacit_sparse_term& term) {
    const ByteView blocks(static_cast<const std::byte*>(term.data), format_.bytes(term.size));
    for (std::size_t at = 0; at < blocks.size(); at += block_bytes)
      expect_scale("sparse",
                   std::bit_cast<float>(std::uint32_t{load_value<std::uint16_t>(blocks, at)} << 16));
  });
}

void MessageReader::add_to(std::size_t first, float weight, Buffer sum) const {
  for_each_term(weight, [&](const tacit_sparse_term& term) { kernels::add_blocks(term, first, sum); });
}

double MessageReader::estimate_squared_norm(float weight) const {
  double sum = 0;
  for_each_term(weight, [&](const tacit_sparse_term& term) { sum += kernels::estimate_squared_norm(term); });
  return sum;
}

MessageWriter::MessageWriter(Format format, const Extent& extent, std::span<std::byte> bytes)
    : MessageReader(with_header(format, bytes), extent), writable_(bytes) {}

void MessageWriter::encode(std::size_t first, Buffer values) const {
  for_each_term(1, [&](const tacit_sparse_term& term) { kernels::encode_blocks(term, first, values); });
}

}  // namespace sparse

std::unique_ptr<CodecConfig> make_sparse(Args& args) {
  const double density =
      args.number("density", 0.01, "Fraction of the elements to send, rounded to one in a whole number",
                  between(0.001, 1));
  const sparse::Format format{static_cast<std::size_t>(std::lround(1 / density))};
  auto codec = biased_codec(args, 1);
  codec->make_compressor = [=](const Layout&) { return std::make_unique<sparse::SparseCompressor>(format); };
  codec->message_bytes = [=](const Layout& layout) { return sparse::message_bytes(format, layout.size()); };
  codec->sparse_format = format;
  codec->contraction = [=](const Layout&) { return sparse::gaussian_contraction(format); };
  codec->encode_cost = sparse::encode_cost;
  codec->decode_cost = sparse::decode_cost;
  return codec;
}

}  // namespace tacit::codec
