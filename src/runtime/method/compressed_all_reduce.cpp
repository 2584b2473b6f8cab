#include "method/compressed_all_reduce.h"

#include <algorithm>

#include "kernels/kernels.h"
#include "method/charged_compressor.h"
#include "method/node_buffers.h"
#include "method/round_schedule.h"

namespace tacit {
namespace {

// The messages of all members of a group, in rank order.
struct GroupMessages {
  std::span<const Message> others;
  Message own;
  std::size_t own_index;

  [[nodiscard]] std::size_t size() const { return others.size() + 1; }
  const Message& operator[](std::size_t k) const {
    return k == own_index ? own : others[k < own_index ? k : k - 1];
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
    if (encoded.bytes.empty()) continue;
    const double weight = encoded.scalars.back() / max_weight;
    compressor.decode(encoded.bytes, static_cast<float>(weight), mean);
    total += weight;
  }
  if (total > 1) kernels::divide(mean.data(), mean.size(), static_cast<float>(total));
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

// An engine that copies needs a receive buffer of nearly the size of each all-reduce. A large blocking one
// therefore runs in segments, each of which waits for the one before it.
void DenseAllReduce::open(const AllReduceOp& whole, bool is_blocking) {
  constexpr std::size_t max_segment_size = std::size_t{1} << 25;
  const std::size_t size = whole.buffer.size, segments = (size + max_segment_size - 1) / max_segment_size;
  if (is_blocking && engine_.sends_copies() && segments > 1 && bucket_count(whole) == 1) {
    AllReduceOp part = whole;
    for (std::size_t k = 0; k < segments; ++k) {
      part.buffer = slice(whole.buffer, static_cast<int>(k), static_cast<int>(segments));
      part.step = whole.step + (static_cast<long>(k) << 32);
      part.scalars = k + 1 == segments ? whole.scalars : std::span<double>{};
      post(part, part.buffer);
      sent_buckets_ = sent_elements_ = 0;
    }
    return;
  }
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
  if (codec.needs_error_feedback) residual_.resize(own_slice().size);
}

// Returns separate random keys for each slice and for the second pass.
StepKeys SlicedAllReduce::keys(std::size_t index) const {
  return {input_.keys.step, input_.keys.local.at(index), input_.keys.shared.at(index)};
}

void SlicedAllReduce::post(std::span<const std::size_t> ends, std::span<const double> scalars) {
  request_ = engine_.exchange({input_.channel,
                               outbox_.tag(2 * input_.keys.step + pass_),
                               {{}, outbox_.messages[outbox_.slot], scalars},
                               others_,
                               others_,
                               max_message_bytes(max_slice_size_),
                               ends});
}

void SlicedAllReduce::open(const AllReduceInput& input) {
  input_ = input;
  pass_ = 0;
  Bytes& encoded = outbox_.next_buffer();
  encoded.clear();
  own_message_.clear();
  ends_.clear();
  const Vec v = on_host(ops_, input.buffer, stage_);
  const Vec residual = input.residual.size == 0 ? Vec{} : on_host(ops_, input.residual, residual_stage_);
  for (std::size_t k = 0; k < slices_.size(); ++k) {
    const Slice& slice = slices_[k];
    encoded_slice_.clear();
    if (input.weight > 0)
      slice.compressor->encode(0, keys(k), {of(slice, v), of(slice, residual), input.residual_scale},
                               encoded_slice_);
    if (&slice == &own_slice()) {
      own_message_.swap(encoded_slice_);
    } else {
      encoded.insert(encoded.end(), encoded_slice_.begin(), encoded_slice_.end());
      ends_.push_back(encoded.size());
    }
  }
  if (!residual.empty()) write_back(ops_, residual, input.residual);
  post(ends_, with_weight(input, outbox_));
}

bool SlicedAllReduce::next_pass() {
  const GroupMessages all{request_.wait(),
                          {{}, own_message_, outbox_.scalars[outbox_.slot]},
                          static_cast<std::size_t>(engine_.rank())};
  if (pass_ == 0) {
    mean_.resize(own_slice().size);
    decode_mean(*own_slice().compressor, all, mean_, input_.scalars);
    outbox_.release(request_);
    send_slice_mean();
    return true;
  }
  const Vec v = on_host(ops_, input_.buffer, stage_);
  for (std::size_t k = 0; k < all.size(); ++k) {
    const Vec mean = of(slices_[k], v);
    std::fill(mean.begin(), mean.end(), 0.0F);
    slices_[k].compressor->decode(all[k].bytes, 1, mean);
  }
  write_back(ops_, v, input_.buffer);
  outbox_.release(request_);
  return false;
}

void SlicedAllReduce::send_slice_mean() {
  pass_ = 1;
  own_first_message_.swap(own_message_);
  previous_residual_ = residual_;
  Bytes& encoded = outbox_.next_buffer();
  own_slice().compressor->encode(0, keys(slices_.size()), {mean_, residual_, input_.residual_scale}, encoded);
  own_message_ = encoded;
  outbox_.scalars[outbox_.slot].clear();
  post({}, {});
}

void SlicedAllReduce::roll_back() {
  const bool in_second_pass = pass_ == 1;  // this rank has also encoded the mean of its slice
  if (in_second_pass) std::swap(residual_, previous_residual_);
  if (input_.residual.size == 0 || input_.weight == 0) return;
  const Vec residual = on_host(ops_, input_.residual, residual_stage_);
  const ByteView encoded = outbox_.messages[in_second_pass ? 1 - outbox_.slot : outbox_.slot];
  std::size_t begin = 0, other = 0;
  for (const Slice& slice : slices_) {
    if (&slice == &own_slice()) {
      slice.compressor->decode(in_second_pass ? own_first_message_ : own_message_, 1, of(slice, residual));
      continue;
    }
    slice.compressor->decode(encoded.subspan(begin, ends_[other] - begin), 1, of(slice, residual));
    begin = ends_[other++];
  }
  write_back(ops_, residual, input_.residual);
}

void SlicedAllReduce::serialize(Archive& archive) {
  if (!codec_.needs_error_feedback) return;
  std::vector<float> padded = residual_;
  padded.resize(max_slice_size_);  // the same size on every rank
  if (archive.loading() && !archive.contains("slice_residual", padded.size())) {
    return std::fill(residual_.begin(), residual_.end(), 0.0F);
  }
  archive.buffer("slice_residual", padded, /*is_rank_local=*/true);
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
  if (uses_slices(codec, engine.size(), outbox.is_delayed)) {
    sliced_.emplace(codec, layout, outbox, engine);
    return;
  }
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
    return dense_.open(dense_op(input), input.is_blocking);
  }
  if (sliced_) return sliced_->open(input_);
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
  const bool has_residual = input_.residual.size > 0 && input_.weight > 0;
  if (has_residual) {
    source.residual = on_host(ops_, input_.residual, residual_stage_);
    source.decay = input_.residual_scale;
  }
  compressor_->encode(pass_, input_.keys, source, encoded);
  if (has_residual) write_back(ops_, source.residual, input_.residual);
  sizes_.assign(codec_.has_variable_size ? 0 : static_cast<std::size_t>(input_.group.count - 1),
                encoded.size());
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
  const std::size_t max_bytes = codec_.has_variable_size ? max_message_bytes(input_.buffer.size) : 0;
  request_ = engine_.exchange(
      {input_.channel, outbox_.tag(round), {{}, encoded, scalars}, others_, others_, max_bytes, {}, sizes_});
}

bool CompressedAllReduce::next_pass() {
  if (codec_.element_type) {
    dense_.close();
    engine_.charge_copy(codec_.decode_cost.copied_bytes(static_cast<double>(input_.buffer.size)));
    return false;
  }
  if (sliced_) return sliced_->next_pass();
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
  const Vec v = on_host(ops_, input_.buffer, stage_);
  decode_mean(*compressor_, all, v, input_.scalars);
  write_back(ops_, v, input_.buffer);
  outbox_.release(request_);
}

void CompressedAllReduce::roll_back() {
  if (sliced_) return sliced_->roll_back();
  if (input_.residual.size == 0 || input_.weight == 0) return;
  if (pass_ + 1 < codec_.num_passes) return;  // only the last pass subtracts from the residual
  const Vec residual = on_host(ops_, input_.residual, residual_stage_);
  compressor_->decode(message(), 1, residual);
  write_back(ops_, residual, input_.residual);
}

void CompressedAllReduce::serialize(Archive& archive) {
  if (compressor_) compressor_->serialize(archive);
  if (sliced_) sliced_->serialize(archive);
}

void CompressedAllReduce::serialize_message(Archive& archive) {
  if (compressor_) archive.bytes("message", message());
}

void CompressedAllReduce::resend_message(Archive& archive, const AllReduceInput& input) {
  // A script may load the state that it has just saved, but consecutive rounds must have different tags.
  const long tag = input.keys.step + (input.keys.step == input_.keys.step ? 1L << 30 : 0);
  input_ = input;
  input_.residual_scale *= static_cast<float>(codec_.error_decay);
  pass_ = 0;
  if (codec_.element_type) {
    input_.keys.step = tag;
    return dense_.open(dense_op(input_), /*is_blocking=*/false);
  }
  input_.residual = {};  // the saved residual already accounts for this message
  encode();              // decoding depends on state that encoding sets
  input_.residual = input.residual;
  serialize_message(archive);
  input_.keys.step = tag;
  post();
}

}  // namespace tacit
