#include "method/chunked_compressor.h"

#include "base/error.h"
#include "kernels/kernels.h"
#include "method/round_schedule.h"

namespace tacit {
namespace {

constexpr std::size_t max_chunk_size = std::size_t{1} << 22;  // part of the wire format

bool has_chunks(const Codec& codec, const Layout& layout) {
  return codec.is_separable && layout.size() > max_chunk_size;
}

std::vector<Fragment> chunks_of(const Codec& codec, const Layout& layout) {
  return has_chunks(codec, layout) ? group_tensors(layout, max_chunk_size) : std::vector{Fragment{0, layout}};
}

}  // namespace

std::size_t chunked_message_bytes(const Codec& codec, const Layout& layout) {
  if (!has_chunks(codec, layout)) return codec.message_bytes(layout);
  std::size_t bytes = 0;
  for (const Fragment& chunk : chunks_of(codec, layout)) bytes += codec.message_bytes(chunk.layout);
  return bytes;
}

ChunkedCompressor::ChunkedCompressor(const Codec& codec, const Layout& layout, Engine& engine)
    : codec_(codec), engine_(engine) {
  for (const Fragment& chunk : chunks_of(codec, layout)) {
    const std::size_t first_byte = parts_.empty() ? 0 : parts_.back().end_byte;
    parts_.push_back({chunk.range(), codec.make_compressor(chunk.layout), first_byte,
                      first_byte + codec.message_bytes(chunk.layout)});
  }
}

void ChunkedCompressor::encode(int pass, const StepKeys& keys, const Input& input, Bytes& out) {
  std::vector<float> staged_values, staged_residual;
  const auto encode_part = [&](const Part& part, const StepKeys& part_keys, Bytes& to) {
    const Buffer residual = part.chunk.of(input.residual);
    const CodecInput source{on_host(input.ops, part.chunk.of(input.values), staged_values),
                            residual.size > 0 ? on_host(input.ops, residual, staged_residual) : Vec{},
                            input.decay};
    part.compressor->encode(pass, part_keys, source, to);
    if (residual.size > 0) write_back(input.ops, source.residual, residual);
  };
  if (parts_.size() == 1) {
    encode_part(parts_.front(), keys, out);
  } else {
    out.clear();
    out.reserve(parts_.back().end_byte);
    for (Part& part : parts_) {
      const std::size_t offset = part.chunk.offset;
      encode_part(part, {keys.step, keys.local.at(offset), keys.shared.at(offset)}, encoded_part_);
      part.first_byte = out.size();
      out.insert(out.end(), encoded_part_.begin(), encoded_part_.end());
      part.end_byte = out.size();
    }
  }
  charge(codec_.encode_cost, input.values.size, out.size());
}

void ChunkedCompressor::receive_pass(int pass, ByteView mean) {
  for (const Part& part : parts_) part.compressor->receive_pass(pass, bytes_of(part, mean));
}

void ChunkedCompressor::serialize(Archive& archive) {
  for (std::size_t k = 0; k < parts_.size(); ++k) {
    PrefixedArchive prefixed(archive, parts_.size() == 1 ? "" : fmt::format("chunk.{}.", k));
    parts_[k].compressor->serialize(prefixed);
  }
}

void ChunkedCompressor::add(const Ops& ops, std::span<const Summand> summands, Buffer sum) const {
  std::vector<float> staged;
  for (const Part& part : parts_) {
    const Vec values = on_host(ops, part.chunk.of(sum), staged);
    decode(part, summands, values);
    write_back(ops, values, part.chunk.of(sum));
  }
  for (const Summand& summand : summands) charge(codec_.decode_cost, sum.size, summand.message.size());
}

void ChunkedCompressor::assign(const Ops& ops, std::span<const Summand> summands, float divisor,
                               Buffer out) const {
  std::vector<float> staged;
  for (const Part& part : parts_) {
    Vec values = ops.host(part.chunk.of(out));
    if (values.empty()) {
      staged.resize(part.chunk.size);
      values = staged;
    }
    std::ranges::fill(values, 0.0F);
    decode(part, summands, values);
    if (divisor != 1) kernels::divide(values.data(), values.size(), divisor);
    write_back(ops, values, part.chunk.of(out));
  }
  for (const Summand& summand : summands) charge(codec_.decode_cost, out.size, summand.message.size());
}

ByteView ChunkedCompressor::bytes_of(const Part& part, ByteView message) const {
  if (parts_.size() == 1) return message;  // its size may vary
  if (message.size() != parts_.back().end_byte)
    fail("a compressed message must have {} bytes, got {}", parts_.back().end_byte, message.size());
  return message.subspan(part.first_byte, part.end_byte - part.first_byte);
}

void ChunkedCompressor::decode(const Part& part, std::span<const Summand> summands, Vec sum) const {
  for (const auto& [message, weight] : summands)
    part.compressor->decode(bytes_of(part, message), weight, sum);
}

void ChunkedCompressor::charge(const CodecCost& cost, std::size_t elements, std::size_t message_bytes) const {
  engine_.charge_copy(cost.copied_bytes(static_cast<double>(elements), static_cast<double>(message_bytes)));
}

}  // namespace tacit
