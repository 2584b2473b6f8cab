#include "method/shared_state.h"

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

}  // namespace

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
      layout_(layout) {
  storage.fetch(Role::parameters, 0, values_.buffer.slice(0, layout.size()));
}

void AveragedState::bind(Buffer values, NodeBuffers& buffers) const {
  buffers.anchor = values.slice(0, layout_.size());
  buffers.outer.clear();
  for (std::size_t first = layout_.size(); first < values.size; first += layout_.size())
    buffers.outer.push_back(values.slice(first, layout_.size()));
}

void AveragedState::install(Buffer values, ModelVersion version) {
  log.adopt(version);
  if (values.size == 0) return;
  ops::copy(values, values_.buffer);
  put_parameters(storage_, values.slice(0, layout_.size()));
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
  NodeBuffers state;
  bind(copy.size > 0 ? copy : values_.buffer, state);
  if (method_.averages_differences()) ops::combine(mean, std::array{Term{1, state.anchor}, Term{1, mean}});
  method_.outer->step({state.anchor, mean, state.outer, header.inner_lr});
  if (copy.size == 0) {
    log.append(Bytes(all.data(), rounds.data()));
    put_parameters(storage_, state.anchor);
  }
  return header.result;
}

}  // namespace tacit
