#include "method/compressed_all_reduce.h"

#include <algorithm>

#include "base/bytes.h"
#include "kernels/kernels.h"
#include "method/charged_compressor.h"
#include "method/node_buffers.h"
#include "method/round_schedule.h"

namespace tacit {
namespace {

// The two parts of a pipelined round's message. The size of the first precedes them.
struct PipelinedMessage {
  ByteView slice, mean;
};

void append_pipelined(const PipelinedMessage& message, Bytes& out) {
  out.resize(out.size() + sizeof(std::uint32_t));
  store_value(static_cast<std::uint32_t>(message.slice.size()), out, out.size() - sizeof(std::uint32_t));
  for (const ByteView part : {message.slice, message.mean}) out.insert(out.end(), part.begin(), part.end());
}

PipelinedMessage parse_pipelined(ByteView bytes) {
  constexpr std::size_t header = sizeof(std::uint32_t);
  const std::size_t size = bytes.size() < header ? 0 : load_value<std::uint32_t>(bytes, 0);
  if (bytes.size() < header + size) fail("a pipelined message of {} bytes is truncated", bytes.size());
  return {bytes.subspan(header, size), bytes.subspan(header + size)};
}

// The messages of all members of a group, in rank order.
struct GroupMessages {
  std::span<const Message> others;
  Message own;
  std::size_t own_index;
  ByteView PipelinedMessage::*part = nullptr;  // to be decoded, if the messages are pipelined

  [[nodiscard]] std::size_t size() const { return others.size() + 1; }
  const Message& operator[](std::size_t k) const {
    return k == own_index ? own : others[k < own_index ? k : k - 1];
  }
  [[nodiscard]] ByteView bytes(std::size_t k) const {
    return part == nullptr ? (*this)[k].bytes : parse_pipelined((*this)[k].bytes).*part;
  }
};

// Returns the scalars to send with a message: those of the input, followed by its weight.
std::span<const double> with_weight(const AllReduceInput& input, Outbox& outbox) {
  std::vector<double>& scalars = outbox.scalars[outbox.slot];
  scalars.assign(input.scalars.begin(), input.scalars.end());
  scalars.push_back(input.weight);
  return scalars;
}

// Sums in rank order and divides once. Weights are relative to the largest, so equal weights add no rounding
// error.
void decode_mean(const Compressor& compressor, const GroupMessages& all, Vec mean, std::span<double> sums) {
  std::fill(mean.begin(), mean.end(), 0.0F);
  std::fill(sums.begin(), sums.end(), 0.0);
  double max_weight = 0, total = 0;
  for (std::size_t k = 0; k < all.size(); ++k) max_weight = std::max(max_weight, all[k].scalars.back());
  for (std::size_t k = 0; k < all.size(); ++k) {
    const Message& encoded = all[k];
    for (std::size_t i = 0; i < sums.size(); ++i) sums[i] += encoded.scalars[i];
    if (all.bytes(k).empty()) continue;
    const double weight = encoded.scalars.back() / max_weight;
    compressor.decode(all.bytes(k), static_cast<float>(weight), mean);
    total += weight;
  }
  if (total > 1) kernels::divide(mean.data(), mean.size(), static_cast<float>(total));
}

void serialize_bytes(Archive& archive, const std::string& name, Bytes& message) {
  auto size = static_cast<std::int64_t>(message.size());
  archive.scalar(name + "_bytes", size);
  message.resize(static_cast<std::size_t>(size));
  std::vector<float> words((message.size() + sizeof(float) - 1) / sizeof(float));
  const std::span<std::byte> padded = std::as_writable_bytes(std::span(words));
  std::ranges::copy(message, padded.begin());
  archive.buffer(name, words);
  std::copy_n(padded.begin(), message.size(), message.begin());
}

}  // namespace

std::size_t DenseAllReduce::bucket_count(const AllReduceOp& whole) const {
  const bool single_bucket =
      max_bucket_size_ == 0 || whole.channel != Channel::gradients || !engine_.has_async_progress();
  return single_bucket || whole.buffer.size == 0
             ? 1
             : (whole.buffer.size + max_bucket_size_ - 1) / max_bucket_size_;
}

// Buckets have equal sizes so that a later one cannot overtake an earlier one, which would deadlock.
Buffer DenseAllReduce::next_bucket(const AllReduceOp& whole) const {
  const std::size_t size = (whole.buffer.size + bucket_count(whole) - 1) / bucket_count(whole);
  return whole.buffer.slice(unsent(whole.buffer).size - size, size);
}

std::optional<Buffer> DenseAllReduce::ready_bucket(const AllReduceOp& whole, std::size_t first) {
  if (sent_buckets_ + 1 >= bucket_count(whole)) return std::nullopt;  // open() sends the last one
  const Buffer bucket = next_bucket(whole);
  if (unsent(whole.buffer).size < first + bucket.size) return std::nullopt;
  const Request& previous = next_request(whole);
  if (previous.is_open() && !previous.is_complete()) return std::nullopt;
  return bucket;
}

void DenseAllReduce::send_bucket(const AllReduceOp& whole, Buffer bucket) {
  finite_ = finite_ && engine_.ops().all_finite(bucket);
  post(whole, bucket);
}

void DenseAllReduce::open(const AllReduceOp& whole) {
  while (sent_buckets_ + 1 < bucket_count(whole)) post(whole, next_bucket(whole));
  post(whole, unsent(whole.buffer));
}

void DenseAllReduce::post(const AllReduceOp& whole, Buffer buffer) {
  Request& request = next_request(whole);
  if (request.is_open()) request.finish_part();
  if (whole.dtype != DType::float32) engine_.ops().round(buffer, whole.dtype);
  const auto count = static_cast<long>(bucket_count(whole)), bucket = static_cast<long>(sent_buckets_);
  const bool last = bucket + 1 == count;
  AllReduceOp part = whole;
  part.buffer = buffer;
  part.step = whole.step * count + bucket;
  part.channel = (count - 1 - bucket) % 2 == 0 ? whole.channel : Channel::early_gradients;
  if (!last) part.scalars = {};
  request = engine_.all_reduce(part);
  ++sent_buckets_;
  sent_elements_ += buffer.size;
}

void DenseAllReduce::close() {
  if (requests_[1].is_open()) requests_[1].finish_part();
  requests_[0].finish();  // the last bucket
  sent_buckets_ = sent_elements_ = 0;
  finite_ = true;
}

SlicedAllReduce::SlicedAllReduce(const Codec& codec, const Layout& layout, Outbox& outbox, Engine& engine)
    : codec_(codec), engine_(engine), ops_(engine.ops()), outbox_(outbox) {
  for (const Fragment& slice : split_layout(layout, engine.size())) {
    slices_.push_back({slice.offset, slice.layout.size(),
                       std::make_unique<ChargedCompressor>(codec, slice.layout, engine)});
    max_slice_size_ = std::max(max_slice_size_, slice.layout.size());
  }
  for (int rank = 0; rank < engine.size(); ++rank) {
    if (rank != engine.rank()) others_.push_back(rank);
  }
  ends_.resize(others_.size());
  mean_.resize(own_slice().size);
  if (codec.needs_error_feedback) residual_.resize(own_slice().size);
}

// Returns separate random keys for each slice and for the second pass.
StepKeys SlicedAllReduce::keys(std::size_t index) const {
  return {input_.keys.step, input_.keys.local.at(index), input_.keys.shared.at(index)};
}

ByteView SlicedAllReduce::message_for(int rank) const {
  const ByteView all = outbox_.messages[pass_ == 0 ? outbox_.slot : 1 - outbox_.slot];
  if (rank == engine_.rank()) return all.subspan(ends_.back());
  const auto k = static_cast<std::size_t>(rank < engine_.rank() ? rank : rank - 1);
  return all.first(ends_[k]).subspan(k == 0 ? 0 : ends_[k - 1]);
}

// `write_slice(k)` must store the input's k-th slice in `encoded_slice_`.
template <class WriteSlice>
void SlicedAllReduce::send_first_pass(const WriteSlice& write_slice) {
  pass_ = 0;
  Bytes& out = outbox_.next_buffer();
  out.clear();
  for (std::size_t k = 0; k < slices_.size(); ++k) {
    write_slice(static_cast<std::size_t>(k < others_.size() ? others_[k] : engine_.rank()));
    if (is_pipelined()) {
      append_pipelined({encoded_slice_, encoded_mean_}, out);
    } else {
      out.insert(out.end(), encoded_slice_.begin(), encoded_slice_.end());
    }
    if (k < ends_.size()) ends_[k] = out.size();
  }
  const long step = input_.keys.step;
  posted_s_ = engine_.now();
  post(is_pipelined() ? step : 2 * step,
       {{}, ByteView(out).first(ends_.back()), with_weight(input_, outbox_)}, ends_);
}

void SlicedAllReduce::encode_mean(float decay, Bytes& out) {
  own_slice().compressor->encode(0, keys(slices_.size()), {mean_, residual_, decay, input_.bits_per_element},
                                 out);
}

void SlicedAllReduce::post(long tag, const Message& message, std::span<const std::size_t> ends) {
  request_ = engine_.exchange({input_.channel, outbox_.tag(tag), message, others_, others_,
                               max_message_bytes(max_slice_size_), ends});
}

void SlicedAllReduce::open(const AllReduceInput& input) {
  input_ = input;
  if (is_pipelined()) {
    previous_residual_ = residual_;
    std::ranges::fill(mean_, 0.0F);
    encode_mean(1, encoded_mean_);
  }
  const Vec v = on_host(ops_, input.buffer, stage_);
  const Vec residual = input.residual.size == 0 ? Vec{} : on_host(ops_, input.residual, residual_stage_);
  send_first_pass([&](std::size_t k) {
    const Slice& slice = slices_[k];
    const CodecInput part{of(slice, v), of(slice, residual), input.residual_scale, input.bits_per_element};
    encoded_slice_.clear();
    if (input.weight > 0) slice.compressor->encode(0, keys(k), part, encoded_slice_);
  });
  if (!residual.empty()) write_back(ops_, residual, input.residual);
}

bool SlicedAllReduce::next_pass() {
  const bool is_first = pass_ == 0;
  const ByteView own = is_first ? message_for(engine_.rank()) : outbox_.messages[outbox_.slot];
  GroupMessages all{
      request_.wait(), {{}, own, outbox_.scalars[outbox_.slot]}, static_cast<std::size_t>(engine_.rank())};
  if (is_first) {
    transfer_s_ = request_.received_s() - posted_s_;
    all.part = is_pipelined() ? &PipelinedMessage::slice : nullptr;
    decode_mean(*own_slice().compressor, all, mean_, input_.scalars);
  }
  if (is_first && !is_pipelined()) {
    outbox_.release(request_);
    pass_ = 1;
    previous_residual_ = residual_;
    Bytes& encoded = outbox_.next_buffer();
    encode_mean(input_.residual_scale, encoded);
    post(2 * input_.keys.step + 1, {{}, encoded, {}}, {});
    return true;
  }
  if (is_pipelined()) {
    kernels::accumulate_residual(residual_.data(), mean_.data(), mean_.size(), input_.residual_scale);
    all.part = &PipelinedMessage::mean;
  }
  const Vec v = on_host(ops_, input_.buffer, stage_);
  std::ranges::fill(v, 0.0F);
  for (std::size_t k = 0; k < all.size(); ++k) {
    if (!all.bytes(k).empty()) slices_[k].compressor->decode(all.bytes(k), 1, of(slices_[k], v));
  }
  write_back(ops_, v, input_.buffer);
  outbox_.release(request_);
  return false;
}

void SlicedAllReduce::add_own_message(float weight, Vec sum) const {
  for (int rank = 0; rank < engine_.size(); ++rank) {
    const Slice& slice = slices_[static_cast<std::size_t>(rank)];
    const ByteView message = message_for(rank);
    slice.compressor->decode(is_pipelined() ? parse_pipelined(message).slice : message, weight,
                             of(slice, sum));
  }
}

void SlicedAllReduce::roll_back() {
  if (pass_ == 1 || is_pipelined()) std::swap(residual_, previous_residual_);
}

void SlicedAllReduce::save_message(Archive& archive) {
  int rank = engine_.rank();
  archive.scalar("sender", rank);
  serialize_bytes(archive, "mean", encoded_mean_);
  for (rank = 0; rank < engine_.size(); ++rank) {
    const ByteView slice = parse_pipelined(message_for(rank)).slice;
    encoded_slice_.assign(slice.begin(), slice.end());
    serialize_bytes(archive, fmt::format("slice.{}", rank), encoded_slice_);
  }
}

void SlicedAllReduce::resend_message(Archive& archive, const AllReduceInput& input) {
  input_ = input;
  input_.slicing = Slicing::pipelined;
  int sender = 0;
  archive.scalar("sender", sender);
  serialize_bytes(archive, "mean", encoded_mean_);
  if (sender != engine_.rank()) encoded_mean_.clear();  // it is the mean of another slice
  previous_residual_ = residual_;
  send_first_pass(
      [&](std::size_t k) { serialize_bytes(archive, fmt::format("slice.{}", k), encoded_slice_); });
}

void SlicedAllReduce::serialize(Archive& archive) {
  if (!codec_.needs_error_feedback) return;
  std::vector<float> padded = residual_;
  padded.resize(max_slice_size_);  // the same size on every rank
  if (archive.loading() && !archive.contains("slice_residual", padded.size())) {
    return std::fill(residual_.begin(), residual_.end(), 0.0F);
  }
  archive.rank_local_buffer("slice_residual", padded);
  std::copy_n(padded.begin(), residual_.size(), residual_.begin());
}

CompressedAllReduce::CompressedAllReduce(const Codec& codec, const Layout& layout, Outbox& outbox,
                                         Engine& engine)
    : codec_(codec),
      engine_(engine),
      ops_(engine.ops()),
      outbox_(outbox),
      can_exclude_nodes_(codec.element_type &&
                         (codec.bucket_elements == 0 || layout.size() <= codec.bucket_elements)),
      dense_(engine, codec.bucket_elements) {
  if (codec.element_type) return;
  is_sliced_ = uses_slices(codec, engine.size(), outbox.is_delayed);
  if (is_sliced_ || (outbox.may_slice && engine.size() > 2)) sliced_.emplace(codec, layout, outbox, engine);
  if (is_sliced_) return;
  compressor_ = std::make_unique<ChargedCompressor>(codec, layout, engine);
  if (!codec.is_summable) return;
  const std::span<std::byte> bytes = engine.memory(codec.message_bytes(layout));
  summed_ = buffer_over(bytes, bytes.size() / sizeof(float));
}

void CompressedAllReduce::open(const AllReduceInput& input) {
  input_ = input;
  input_.residual_scale *= static_cast<float>(codec_.error_decay);
  pass_ = 0;
  if (codec_.element_type) {
    engine_.charge_copy(codec_.encode_cost.copied_bytes(static_cast<double>(input.buffer.size)));
    return dense_.open(dense_op(input));
  }
  is_sliced_ = !compressor_ || (sliced_ && input.slicing != Slicing::none);
  if (is_sliced_) return sliced_->open(input_);
  clear_residual();  // means left by a pipelined round would be stale by the next sliced one
  encode();
  post();
}

AllReduceOp CompressedAllReduce::dense_op(const AllReduceInput& input) const {
  return {input.channel, input.keys.step, input.buffer,        input.scalars,
          input.group,   input.weight,    *codec_.element_type};
}

void CompressedAllReduce::encode() {
  Bytes& encoded = outbox_.next_buffer();
  CodecInput source{on_host(ops_, input_.buffer, stage_)};
  source.bits_per_element = input_.bits_per_element;
  const bool has_residual = input_.residual.size > 0 && input_.weight > 0;
  if (has_residual) {
    source.residual = on_host(ops_, input_.residual, residual_stage_);
    source.decay = input_.residual_scale;
  }
  compressor_->encode(pass_, input_.keys, source, encoded);
  if (has_residual) write_back(ops_, source.residual, input_.residual);
}

// Summable messages are all-reduced. The others are all-gathered.
void CompressedAllReduce::post() {
  Bytes& encoded = message();
  const long round = input_.keys.step * codec_.num_passes + pass_;
  if (codec_.is_summable) {
    const Buffer buffer = summed_.slice(0, encoded.size() / sizeof(float));
    ops_.write({reinterpret_cast<const float*>(encoded.data()), buffer.size}, buffer);
    const auto scalars = pass_ == 0 ? input_.scalars : std::span<double>{};
    request_ = engine_.all_reduce({input_.channel, round, buffer, scalars, input_.group, input_.weight});
    return;
  }
  if (input_.weight == 0) encoded.clear();
  others_.clear();
  for (int k = 0; k < input_.group.count; ++k) {
    if (input_.group.member(k) != engine_.rank()) others_.push_back(input_.group.member(k));
  }
  const auto scalars = with_weight(input_, outbox_);
  const std::size_t max_bytes = max_message_bytes(input_.buffer.size);
  posted_s_ = engine_.now();
  request_ = engine_.exchange(
      {input_.channel, outbox_.tag(round), {{}, encoded, scalars}, others_, others_, max_bytes});
}

bool CompressedAllReduce::next_pass() {
  if (codec_.element_type) {
    dense_.close();
    engine_.charge_copy(codec_.decode_cost.copied_bytes(static_cast<double>(input_.buffer.size)));
    return false;
  }
  if (is_sliced_) return sliced_->next_pass();
  if (!codec_.is_summable) {
    decode_gathered();
    return false;
  }
  request_.finish();
  const Vec mean = on_host(ops_, summed_.slice(0, message().size() / sizeof(float)), stage_);
  compressor_->receive_pass(pass_, std::as_bytes(mean));
  if (++pass_ < codec_.num_passes) {
    encode();
    post();
    return true;
  }
  if (codec_.decodes_correction && input_.weight == 0) return false;
  const Vec v = on_host(ops_, input_.buffer, residual_stage_);  // `stage_` may hold the mean
  if (!codec_.decodes_correction) std::ranges::fill(v, 0.0F);
  compressor_->decode(std::as_bytes(mean), 1, v);
  write_back(ops_, v, input_.buffer);
  return false;
}

void CompressedAllReduce::decode_gathered() {
  const auto own_index =
      static_cast<std::size_t>((engine_.rank() - input_.group.first) / input_.group.stride);
  const GroupMessages all{request_.wait(), {{}, message(), outbox_.scalars[outbox_.slot]}, own_index};
  transfer_s_ = request_.received_s() - posted_s_;
  const Vec v = on_host(ops_, input_.buffer, stage_);
  decode_mean(*compressor_, all, v, input_.scalars);
  write_back(ops_, v, input_.buffer);
  outbox_.release(request_);
}

void CompressedAllReduce::roll_back() {
  if (is_sliced_) sliced_->roll_back();
  // Only the last pass subtracts from the residual.
  if (input_.residual.size > 0 && pass_ + 1 >= codec_.num_passes) add_own_message(1, input_.residual);
}

void CompressedAllReduce::add_own_message(float weight, Buffer sum) {
  if (input_.weight == 0) return;
  const Vec values = on_host(ops_, sum, residual_stage_);
  is_sliced_ ? sliced_->add_own_message(weight, values) : compressor_->decode(message(), weight, values);
  write_back(ops_, values, sum);
}

void CompressedAllReduce::serialize(Archive& archive) {
  if (compressor_) compressor_->serialize(archive);
  if (sliced_) sliced_->serialize(archive);
}

void CompressedAllReduce::serialize_message(Archive& archive) {
  if (!compressor_) return;
  int slices = is_sliced_ ? engine_.size() : 0;
  if (outbox_.may_slice) archive.scalar("slices", slices);
  is_sliced_ ? sliced_->save_message(archive) : serialize_bytes(archive, "message", message());
}

void CompressedAllReduce::resend_message(Archive& archive, const AllReduceInput& input) {
  // A script may load the state that it has just saved, but consecutive rounds must have different tags.
  const long tag = input.keys.step + (input.keys.step == input_.keys.step ? 1L << 30 : 0);
  input_ = input;
  input_.residual_scale *= static_cast<float>(codec_.error_decay);
  pass_ = 0;
  int slices = 0;
  if (outbox_.may_slice) archive.scalar("slices", slices);
  is_sliced_ = sliced_ && slices == engine_.size();
  if (is_sliced_) return sliced_->resend_message(archive, input_);
  if (slices > 0) {  // for another number of nodes, so the message is dropped
    input_.weight = 0;
    outbox_.next_buffer();
  } else if (!codec_.element_type) {
    input_.residual = {};  // the saved residual already accounts for this message
    encode();              // decoding depends on state that encoding sets
    input_.residual = input.residual;
    serialize_bytes(archive, "message", message());
  }
  input_.keys.step = tag;
  codec_.element_type ? dense_.open(dense_op(input_)) : post();
}

}  // namespace tacit
