#include "method/shared_state.h"

#include <bit>

#include "base/bytes.h"
#include "method/round_schedule.h"

namespace tacit {
namespace {

// The memory layouts are the wire format. Each node's message follows its header, or else the mean does.
struct AverageHeader {
  ModelVersion result;
  double inner_lr;
  float divisor;
  std::uint32_t messages;
};
struct AverageMessageHeader {
  std::uint64_t bytes;
  double weight;
};

void put_parameters(ModelStorage& storage, Buffer values) {
  constexpr std::size_t piece = 1 << 22;
  for (std::size_t first = 0; first < values.size; first += piece)
    storage.put(Role::parameters, first, values.slice(first, std::min(piece, values.size - first)));
}

std::vector<Buffer> split_evenly(Buffer values, std::size_t count) {
  const std::size_t size = values.size / count;
  std::vector<Buffer> parts(count);
  for (std::size_t k = 0; k < count; ++k) parts[k] = values.slice(k * size, size);
  return parts;
}

// Stores the interleaved vectors from element `first` on.
void interleave(std::span<const Buffer> vectors, std::size_t first, Buffer to) {
  const std::size_t count = vectors.size();
  for (std::size_t k = 0; k < count; ++k) {
    const float* from = vectors[(first + k) % count].data + (first + k) / count;
    for (std::size_t i = k; i < to.size; i += count) to.data[i] = *from++;
  }
}

void deinterleave(Buffer from, std::span<const Buffer> vectors) {
  for (std::size_t k = 0; k < vectors.size(); ++k) {
    for (std::size_t i = 0; i < vectors[k].size; ++i) vectors[k].data[i] = from.data[i * vectors.size() + k];
  }
}

}  // namespace

std::uint64_t model_checksum(std::size_t first, std::span<const float> values) {
  std::uint64_t sum = 0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    const std::int64_t bits = std::bit_cast<std::int32_t>(values[i]);
    sum += (2 * (first + i) + 1) * static_cast<std::uint64_t>(bits);
  }
  return sum;
}

Checksums SharedState::checksums(Chunk range, std::size_t chunk_size) {
  constexpr std::size_t max_piece_size = 1 << 18;
  Checksums sums((range.size + chunk_size - 1) / chunk_size);
  std::vector<float> piece;
  for (std::size_t done = 0; done < range.size; done += piece.size()) {
    piece.resize(std::min({max_piece_size, range.size - done, chunk_size - done % chunk_size}));
    read(range.offset + done, buffer_of(piece));
    sums[done / chunk_size] += model_checksum(range.offset + done, piece);
  }
  return sums;
}

std::uint64_t SharedState::checksum(Chunk range) {
  return range.size == 0 ? 0 : checksums(range, range.size).front();
}

// The storage computes them where the model is, so no rank copies it to the host.
Checksums LookaheadState::checksums(Chunk range, std::size_t chunk_size) {
  std::optional<Checksums> sums = storage_.shared_checksums(range, chunk_size);
  return sums ? std::move(*sums) : SharedState::checksums(range, chunk_size);
}

void LookaheadState::install(Buffer values, ModelVersion version) {
  put_parameters(storage_, values);
  tacit_pass pass = LoggedRound{version, {}}.pass();
  if (has_replayed_ || values.size > 0) pass.kind = TACIT_PASS_RESET;
  has_replayed_ = false;
  storage_.run_pass(pass);
  log.adopt(version);
}

ModelVersion LookaheadState::replay(ByteView& rounds, Buffer copy) {
  const LoggedRound round = LoggedRound::parse(rounds, log.elements());
  if (copy.size > 0) {
    for (const tacit_sparse_term& term : round.terms) kernels::add_blocks(term, 0, copy);
  } else {
    tacit_pass pass = round.pass();
    storage_.run_pass(pass);
    has_replayed_ = true;
  }
  return round.result;
}

Bytes LookaheadState::shorten(const Bytes& round, std::size_t end) const {
  ByteView bytes = round;
  return LoggedRound::parse(bytes, log.elements()).serialize(end);
}

AveragedState::AveragedState(ModelStorage& storage, const Method& method, const Layout& layout,
                             long long step)
    : SharedState(layout.size() * static_cast<std::size_t>(1 + method.outer->num_buffers), step),
      storage_(storage),
      method_(method),
      layout_(layout),
      vectors_(split_evenly(values_.buffer, 1 + static_cast<std::size_t>(method.outer->num_buffers))) {
  storage.fetch(Role::parameters, 0, vectors_.front());
}

void AveragedState::bind(NodeBuffers& buffers) const {
  buffers.anchor = vectors_.front();
  buffers.outer.assign(vectors_.begin() + 1, vectors_.end());
}

void AveragedState::read(std::size_t first, Buffer to) {
  interleave(vectors_, first, to);
}

void AveragedState::install(Buffer values, ModelVersion version) {
  log.adopt(version);
  if (values.size == 0) return;
  deinterleave(values, vectors_);
  put_parameters(storage_, vectors_.front());
}

void AveragedState::record(const EncodedMean& encoded, Buffer mean, double inner_lr, long long model_step) {
  const auto count = static_cast<std::uint32_t>(encoded.messages.size());
  Bytes round;
  append_message(round, count == 0 ? std::as_bytes(mean.span()) : ByteView(),
                 AverageHeader{{0, model_step}, inner_lr, encoded.divisor, count});
  for (const auto& [weight, bytes] : encoded.messages)
    append_message(round, bytes, AverageMessageHeader{bytes.size(), weight});
  log.append(std::move(round));
}

// Repeats the arithmetic of CompressedAllReduce and AveragingRound.
ModelVersion AveragedState::replay(ByteView& rounds, Buffer copy) {
  const ByteView all = rounds;
  const auto header = take_value<AverageHeader>(rounds);
  if (header.messages > UINT16_MAX) fail("a logged round has too many messages");
  const Codec& codec = *method_.global_codec;
  const auto count = static_cast<int>(header.messages);
  const std::vector<Fragment> slices = split_layout(layout_, uses_slices(codec, count, false) ? count : 1);
  const auto [mean, memory] = allocate_detached(layout_.size());
  if (count == 0) std::ranges::copy(take_bytes(rounds, sizeof(float) * mean.size), memory.get());
  for (std::size_t k = 0; k < header.messages; ++k) {
    const auto [size, weight] = take_value<AverageMessageHeader>(rounds);
    const ByteView bytes = take_bytes(rounds, size);
    const Bytes aligned(bytes.begin(), bytes.end());
    const Fragment& slice = slices[k % slices.size()];
    codec.make_compressor(slice.layout)
        ->decode(aligned, static_cast<float>(weight), slice.range().of(mean).span());
  }
  if (header.divisor > 1) kernels::divide(mean.data, mean.size, header.divisor);
  if (copy.size > 0) {
    apply_to_copy(mean, header.inner_lr, copy);
  } else {
    apply(mean, header.inner_lr, vectors_);
    log.append(Bytes(all.data(), rounds.data()));
    put_parameters(storage_, vectors_.front());
  }
  return header.result;
}

void AveragedState::apply(Buffer mean, double inner_lr, std::span<const Buffer> vectors) const {
  const Buffer anchor = vectors.front();
  if (method_.averages_differences()) ops::combine(mean, std::array{Term{1, anchor}, Term{1, mean}});
  method_.outer->step({anchor, mean, vectors.subspan(1), inner_lr});
}

void AveragedState::apply_to_copy(Buffer mean, double inner_lr, Buffer copy) const {
  constexpr std::size_t max_piece_size = 1 << 14;
  const std::size_t count = vectors_.size();
  std::vector<float> scratch;
  for (std::size_t first = 0; first < mean.size; first += max_piece_size) {
    const std::size_t size = std::min(max_piece_size, mean.size - first);
    const Buffer piece = copy.slice(count * first, count * size);
    scratch.resize(piece.size);
    const std::vector<Buffer> vectors = split_evenly(buffer_of(scratch), count);
    deinterleave(piece, vectors);
    apply(mean.slice(first, size), inner_lr, vectors);
    interleave(vectors, 0, piece);
  }
}

}  // namespace tacit
