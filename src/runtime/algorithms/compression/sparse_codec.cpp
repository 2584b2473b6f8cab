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
    const MessageWriter writer(format_, {0, size}, out);
    for (std::size_t first = 0; first < size; first += format_.block_size()) {
      const ConstVec block = accumulate_input(v, first, std::min(format_.block_size(), size - first));
      if (v.residual.empty()) error_.assign(block.begin(), block.end());
      writer.encode(first, {v.residual.empty() ? error_.data() : &v.residual[first], block.size()});
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    const MessageReader reader(message, {0, sum.size()});
    reader.validate();
    reader.add_to(0, weight, buffer_of(sum));
  }

 private:
  Format format_;
  std::vector<float> error_;  // of one block, without error feedback
};

// Estimates Codec::contraction. The largest square among n elements grows with log n; the constants are
// fitted.
double gaussian_contraction(Format format) {
  const auto size = static_cast<double>(format.group_size);
  return 1.8 * std::log1p(0.6 * size) / size;
}

}  // namespace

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

MessageReader::MessageReader(ByteView bytes, Chunk range)
    : format_(read_header(bytes)), range_(range), bytes_(bytes) {
  expect_bytes("sparse", bytes, message_bytes(format_, range.size));
}

tacit_sparse_term MessageReader::term(float weight) const {
  void* const blocks = const_cast<std::byte*>(bytes_.data()) + header_bytes;
  return {range_.offset, range_.size, format_.group_size, weight, blocks};
}

void MessageReader::validate() const {
  const std::size_t block_bytes = format_.bytes(format_.block_size());
  for (std::size_t at = header_bytes; at < bytes_.size(); at += block_bytes) {
    const auto scale = std::bit_cast<float>(std::uint32_t{load_value<std::uint16_t>(bytes_, at)} << 16);
    expect_scale("sparse", scale);
  }
}

MessageWriter::MessageWriter(Format format, Chunk range, std::span<std::byte> bytes)
    : MessageReader(with_header(format, bytes), range), writable_(bytes) {
  clear();
}

}  // namespace sparse

std::unique_ptr<Codec> make_sparse(Args& args) {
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
