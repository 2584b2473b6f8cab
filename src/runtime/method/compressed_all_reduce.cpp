#include "method/compressed_all_reduce.h"

#include "method/node_buffers.h"
#include "method/round.h"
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
  [[nodiscard]] Bytes copy(std::size_t k) const { return {(*this)[k].bytes.begin(), (*this)[k].bytes.end()}; }
};

void sum_scalars(const GroupMessages& all, std::span<double> sums) {
  std::ranges::fill(sums, 0.0);
  for (std::size_t k = 0; k < all.size(); ++k) {
    for (std::size_t i = 0; i < sums.size(); ++i) sums[i] += all[k].scalars[i];
  }
}

// Sums in rank order and divides once. Weights are relative to the largest, so equal weights add no rounding
// error.
void decode_mean(const TimedCompressor& compressor, const GroupMessages& all, Buffer mean) {
  double max_weight = 0, total = 0;
  for (std::size_t k = 0; k < all.size(); ++k) max_weight = std::max(max_weight, all[k].scalars.back());
  ops::fill(mean, 0);
  for (std::size_t k = 0; k < all.size(); ++k) {
    if (all[k].bytes.empty()) continue;
    const double weight = all[k].scalars.back() / max_weight;
    compressor.add(all[k].bytes, static_cast<float>(weight), mean);
    total += weight;
  }
  if (total > 1) kernels::divide(mean.data, mean.size, static_cast<float>(total));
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
  finite_ = finite_ && ops::all_finite(bucket);
  post(whole, bucket);
}

void DenseAllReduce::open(const AllReduceOp& whole, bool is_blocking) {
  const int segments = segment_count(whole.buffer);
  if (is_blocking && engine_.sends_copies() && segments > 1 && bucket_count(whole) == 1) {
    AllReduceOp part = whole;
    for (int k = 0; k < segments; ++k) {
      part.buffer = slice(whole.buffer, k, segments);
      part.step = segment_tag(whole.step, k);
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
  if (whole.dtype != DType::float32) ops::round(buffer, whole.dtype);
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

SlicedAllReduce::SlicedAllReduce(const CodecConfig& codec, const Layout& layout, Outbox& outbox,
                                 Engine& engine)
    : codec_(codec), engine_(engine), outbox_(outbox) {
  for (const Fragment& slice : split_layout(layout, engine.size())) {
    slices_.push_back({slice.range(), {codec, slice.layout, engine}});
    max_slice_size_ = std::max(max_slice_size_, slice.layout.size());
  }
  for (int rank = 0; rank < engine.size(); ++rank) {
    if (rank != engine.rank()) others_.push_back(rank);
  }
  if (codec.needs_error_feedback) residual_.resize(own_slice().range.size);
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
  for (std::size_t k = 0; k < slices_.size(); ++k) {
    Slice& slice = slices_[k];
    encoded_slice_.clear();
    const CodecInput part{slice.range.of(input.buffer).span(), slice.range.of(input.residual).span(),
                          input.residual_scale};
    if (input.weight > 0) slice.compressor.encode(0, keys(k), part, encoded_slice_);
    if (&slice == &own_slice()) {
      own_message_.swap(encoded_slice_);
    } else {
      encoded.insert(encoded.end(), encoded_slice_.begin(), encoded_slice_.end());
      ends_.push_back(encoded.size());
    }
  }
  post(ends_, outbox_.set_scalars(input.scalars, input.weight));
}

bool SlicedAllReduce::next_pass() {
  const GroupMessages all{request_.wait(),
                          {{}, own_message_, outbox_.scalars[outbox_.slot]},
                          static_cast<std::size_t>(engine_.rank())};
  if (pass_ == 0) {
    mean_.resize(own_slice().range.size);
    sum_scalars(all, input_.scalars);
    decode_mean(own_slice().compressor, all, buffer_of(mean_));
    outbox_.release(request_);
    send_slice_mean();
    return true;
  }
  for (std::size_t k = 0; k < all.size(); ++k) {
    slices_[k].compressor.assign(all[k].bytes, slices_[k].range.of(input_.buffer));
  }
  outbox_.release(request_);
  return false;
}

void SlicedAllReduce::send_slice_mean() {
  pass_ = 1;
  own_first_message_.swap(own_message_);
  previous_residual_ = residual_;
  Bytes& encoded = outbox_.next_buffer();
  own_slice().compressor.encode(0, keys(slices_.size()), {mean_, residual_, input_.residual_scale}, encoded);
  own_message_ = encoded;
  outbox_.scalars[outbox_.slot].clear();
  post({}, {});
}

void SlicedAllReduce::roll_back() {
  const bool in_second_pass = pass_ == 1;  // this rank has also encoded the mean of its slice
  if (in_second_pass) std::swap(residual_, previous_residual_);
  if (input_.residual.size == 0 || input_.weight == 0) return;
  const ByteView encoded = outbox_.messages[in_second_pass ? 1 - outbox_.slot : outbox_.slot];
  std::size_t begin = 0, other = 0;
  for (const Slice& slice : slices_) {
    ByteView message = in_second_pass ? own_first_message_ : own_message_;
    if (&slice != &own_slice()) {
      message = encoded.subspan(begin, ends_[other] - begin);
      begin = ends_[other++];
    }
    slice.compressor.add(message, 1, slice.range.of(input_.residual));
  }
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

CompressedAllReduce::CompressedAllReduce(const CodecConfig& codec, const Layout& layout, Outbox& outbox,
                                         Engine& engine)
    : codec_(codec),
      engine_(engine),
      outbox_(outbox),
      can_exclude_nodes_(codec.element_type &&
                         (codec.bucket_elements == 0 || layout.size() <= codec.bucket_elements)),
      dense_(engine, codec.bucket_elements) {
  if (codec.element_type) return;
  if (uses_slices(codec, engine.size(), outbox.is_delayed)) {
    sliced_.emplace(codec, layout, outbox, engine);
    return;
  }
  compressor_.emplace(codec, layout, engine);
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
  const Buffer residual = input_.weight > 0 ? input_.residual : Buffer{};
  compressor_->encode(pass_, input_.keys, {input_.buffer.span(), residual.span(), input_.residual_scale},
                      encoded);
  sizes_.assign(codec_.has_variable_size ? 0 : static_cast<std::size_t>(input_.group.count - 1),
                encoded.size());
}

// Summable messages are all-reduced. The others are all-gathered.
void CompressedAllReduce::post() {
  Bytes& encoded = message();
  const long round = input_.keys.step * codec_.num_passes + pass_;
  if (codec_.is_summable) {
    const Buffer buffer = summed_.slice(0, encoded.size() / sizeof(float));
    ops::write({reinterpret_cast<const float*>(encoded.data()), buffer.size}, buffer);
    const auto scalars = pass_ == 0 ? input_.scalars : std::span<double>{};
    request_ = engine_.all_reduce({input_.channel, round, buffer, scalars, input_.group, input_.weight});
    return;
  }
  if (input_.weight == 0) encoded.clear();
  others_.clear();
  for (int k = 0; k < input_.group.count; ++k) {
    if (input_.group.member(k) != engine_.rank()) others_.push_back(input_.group.member(k));
  }
  const auto& scalars = outbox_.set_scalars(input_.scalars, input_.weight);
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
  const ByteView mean = std::as_bytes(summed_.slice(0, message().size() / sizeof(float)).span());
  compressor_->receive_pass(pass_, mean);
  if (++pass_ < codec_.num_passes) {
    encode();
    post();
    return true;
  }
  if (!codec_.decodes_correction) {
    compressor_->assign(mean, input_.buffer);
  } else if (input_.weight > 0) {
    compressor_->add(mean, 1, input_.buffer);
  }
  return false;
}

void CompressedAllReduce::decode_gathered() {
  const auto own_index =
      static_cast<std::size_t>((engine_.rank() - input_.group.first) / input_.group.stride);
  const GroupMessages all{request_.wait(), {{}, message(), outbox_.scalars[outbox_.slot]}, own_index};
  sum_scalars(all, input_.scalars);
  decode_mean(*compressor_, all, input_.buffer);
  outbox_.release(request_);
}

void CompressedAllReduce::roll_back() {
  if (sliced_) return sliced_->roll_back();
  if (input_.residual.size == 0 || input_.weight == 0) return;
  if (pass_ + 1 < codec_.num_passes) return;  // only the last pass subtracts from the residual
  compressor_->add(message(), 1, input_.residual);
}

void CompressedAllReduce::serialize(Archive& archive) {
  if (compressor_) compressor_->serialize(archive);
  if (sliced_) sliced_->serialize(archive);
}

void CompressedAllReduce::serialize_message(Archive& archive) {
  if (compressor_) archive.bytes("message", message());
}

void CompressedAllReduce::resend_message(Archive& archive, const AllReduceInput& input) {
  input_ = input;
  input_.residual_scale *= static_cast<float>(codec_.error_decay);
  pass_ = 0;
  if (codec_.element_type) return dense_.open(dense_op(input_), /*is_blocking=*/false);
  input_.residual = {};  // the saved residual already accounts for this message
  encode();              // decoding depends on state that encoding sets
  input_.residual = input.residual;
  serialize_message(archive);
  post();
}

}  // namespace tacit
