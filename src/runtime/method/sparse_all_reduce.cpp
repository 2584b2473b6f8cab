#include "method/sparse_all_reduce.h"

#include <algorithm>

#include "base/bytes.h"

namespace tacit {
namespace {

using codec::sparse::MessageFormat;
using codec::sparse::MessageReader;
using codec::sparse::MessageWriter;

// A pipelined round's message holds the size of the slice, the slice and the mean.
constexpr std::size_t size_field_bytes = sizeof(std::uint32_t);

struct PipelinedMessage {
  ByteView slice, mean;
};

PipelinedMessage parse_pipelined(ByteView bytes) {
  const std::size_t size = bytes.size() < size_field_bytes ? 0 : load_value<std::uint32_t>(bytes, 0);
  if (bytes.size() < size_field_bytes + size)
    fail("a pipelined message of {} bytes is truncated", bytes.size());
  return {bytes.subspan(size_field_bytes, size), bytes.subspan(size_field_bytes + size)};
}

void save_bytes(Archive& archive, const std::string& name, ByteView bytes) {
  Bytes copy(bytes.begin(), bytes.end());
  archive.bytes(name, copy);
}

void load_bytes(Archive& archive, const std::string& name, std::span<std::byte> bytes) {
  Bytes loaded;
  archive.bytes(name, loaded);
  if (loaded.size() != bytes.size())
    fail<ErrorKind::io>("the saved {} has {} bytes, but {} are expected", name, loaded.size(), bytes.size());
  std::ranges::copy(loaded, bytes.begin());
}

}  // namespace

// The codec's chunks depend only on the size of a slice. A chunk of a pass is a run of equally long ones.
SparseAllReduce::Partition::Partition(std::size_t elements, std::size_t slice_count,
                                      std::size_t max_chunk_size) {
  for (std::size_t k = 0; k < slice_count; ++k) {
    const std::size_t offset = elements * k / slice_count;
    slices.push_back({offset, elements * (k + 1) / slice_count - offset});
    const MessageFormat format(slices.back().size, {1, 1});
    for (std::size_t c = 0; c < format.chunks(); ++c) {
      const std::size_t size = format.chunk(c).size;
      if (c == 0 || size != format.chunk(c - 1).size || chunks.back().size + size > max_chunk_size) {
        chunks.push_back({offset + format.first_element(c), 0});
        sources.push_back({k, {c, 0}});
      }
      chunks.back().size += size;
      ++sources.back().range.count;
    }
  }
}

SparseAllReduce::SparseAllReduce(NodeContext& node)
    : node_(node),
      codec_(*node.method.global_codec),
      whole_(node.layout.size(), 1, node.parameters.max_chunk_size()),
      selections_(node.parameters.max_threads()) {
  for (kernels::Selection& selection : selections_)
    selection.reserve(std::min(node.layout.size(), codec::sparse::max_chunk_size));
  const auto nodes = static_cast<std::size_t>(node.engine.size());
  for (int other = 0; other < node.engine.size(); ++other) {
    if (other != node.engine.rank()) others_.push_back(other);
  }
  if (!node.method.schedule->adapts_to_link || nodes <= 2) return;
  sliced_.emplace(node.layout.size(), nodes, node.parameters.max_chunk_size());
  slice_residual_ = node.buffers.allocate_owned((node.layout.size() + nodes - 1) / nodes);
}

codec::sparse::Setting SparseAllReduce::setting(std::size_t elements, double bits) const {
  return bits > 0 ? codec::sparse::setting_within(elements, bits) : *codec_.sparse_setting;
}

void SparseAllReduce::begin(double bits, Slicing slicing) {
  Bytes& out = outbox_.next_buffer();
  next_.bits = bits;
  next_.slicing = sliced_ ? slicing : Slicing::none;
  next_.partition = next_.slicing == Slicing::none ? &whole_ : &*sliced_;
  next_.slices.clear();
  next_.means.clear();
  next_.ends.clear();
  if (next_.slicing != Slicing::none) return begin_slices(out);
  const MessageFormat format(node_.layout.size(), setting(node_.layout.size(), bits));
  out.resize(format.bytes());
  next_.slices.emplace_back(format, out);
}

// The outbox holds the bytes for the other ranks in rank order, and then those for this rank.
void SparseAllReduce::begin_slices(Bytes& out) {
  const bool is_pipelined = next_.slicing == Slicing::pipelined;
  std::vector<MessageFormat> formats;
  for (const Chunk& slice : sliced_->slices)
    formats.emplace_back(slice.size, setting(slice.size, next_.bits));
  const std::size_t before = is_pipelined ? size_field_bytes : 0;
  const std::size_t after = is_pipelined ? formats[rank()].bytes() : 0;
  std::vector<std::size_t> starts(formats.size());
  std::size_t end = 0;
  for (const int other : others_) {
    const auto k = static_cast<std::size_t>(other);
    starts[k] = std::exchange(end, end + before + formats[k].bytes() + after);
    next_.ends.push_back(end);
  }
  starts[rank()] = end;
  out.resize(end + before + formats[rank()].bytes() + after);
  for (std::size_t k = 0; k < formats.size(); ++k) {
    const std::size_t bytes = formats[k].bytes();
    next_.slices.emplace_back(formats[k], std::span(out).subspan(starts[k] + before, bytes));
    if (!is_pipelined) continue;
    store_value(static_cast<std::uint32_t>(bytes), out, starts[k]);
    const MessageWriter mean(formats[rank()], std::span(out).subspan(starts[k] + before + bytes, after));
    next_.means.push_back(mean.bytes());
  }
}

void SparseAllReduce::clear_message() {
  for (const MessageWriter& slice : next_.slices) slice.clear();
}

void SparseAllReduce::encode(const Parameters::Visit& visit, Buffer residual) {
  const auto [slice, range] = next_.partition->sources[visit.index];
  next_.slices[slice].encode(range, residual, selections_[visit.thread]);
}

void SparseAllReduce::add_own(const OwnMessage& message, std::size_t chunk, float weight, Buffer sum) const {
  const auto [slice, range] = message.partition->sources[chunk];
  message.slices[slice].reader().add_to(range, weight, sum);
}

void SparseAllReduce::encode_mean(const MessageWriter& out) {
  const Chunk own = sliced_->slices[rank()];
  for (std::size_t chunk = 0; chunk < sliced_->chunks.size(); ++chunk) {
    if (sliced_->sources[chunk].slice != rank()) continue;
    const Buffer residual = sliced_->chunks[chunk].relative_to(own).of(slice_residual_);
    out.encode(sliced_->sources[chunk].range, residual, selections_.front());
  }
  charge(codec_.encode_cost, own.size, out.bytes().size());
}

void SparseAllReduce::send(long step, std::span<double> scalars, double weight) {
  release();
  std::swap(sent_, next_);
  step_ = step;
  scalars_ = scalars;
  is_second_pass_ = false;
  for (const MessageWriter& slice : sent_.slices)
    charge(codec_.encode_cost, slice.format().elements(), slice.bytes().size());
  if (sent_.slicing == Slicing::none) clear_residual();  // it would be stale by the next sliced round
  if (sent_.slicing == Slicing::pipelined) {
    if (!std::exchange(has_loaded_mean_, false))
      encode_mean(MessageWriter(sent_.slices[rank()].format(), sent_.means[rank()]));
    for (const int other : others_)
      std::ranges::copy(sent_.means[rank()], sent_.means[static_cast<std::size_t>(other)].begin());
  }
  std::vector<double>& sent_scalars = outbox_.scalars[outbox_.slot];
  sent_scalars.assign(scalars.begin(), scalars.end());
  sent_scalars.push_back(weight);
  const ByteView bytes = outbox_.messages[outbox_.slot];
  posted_s_ = node_.engine.now();
  post(sent_.slicing == Slicing::two_passes ? 2 * step_ : step_,
       {{}, sent_.ends.empty() ? bytes : bytes.first(sent_.ends.back()), outbox_.scalars[outbox_.slot]},
       sent_.ends);
}

// All ranks choose the same settings, so the size of each message is known.
void SparseAllReduce::post(long tag, const Message& message, std::span<const std::size_t> ends) {
  const std::size_t own_bytes = sent_.slices[sent_.slicing == Slicing::none ? 0 : rank()].bytes().size();
  sent_slot_ = outbox_.slot;
  sizes_.clear();
  for (const int other : others_) {
    const auto mean_bytes = [&] { return sent_.slices[static_cast<std::size_t>(other)].bytes().size(); };
    sizes_.push_back(is_second_pass_                       ? mean_bytes()
                     : sent_.slicing == Slicing::pipelined ? size_field_bytes + own_bytes + mean_bytes()
                                                           : own_bytes);
  }
  const bool is_timed = sent_.bits > 0 && !is_second_pass_ && node_.engine.overlaps_rounds();
  request_ = node_.engine.exchange(
      {Channel::average, outbox_.tag(tag), message, others_, others_, 0, ends, sizes_, is_timed});
}

double SparseAllReduce::message_bytes() const {
  return sent_.ends.empty() ? static_cast<double>(sent_.slices.front().bytes().size())
                            : static_cast<double>(sent_.ends.back()) / static_cast<double>(sent_.ends.size());
}

double SparseAllReduce::confirmed_s() const {
  const Request& released = outbox_.requests[sent_slot_];
  const bool is_timed = released.is_open() && !is_second_pass_ && node_.engine.has_async_progress();
  return is_timed ? released.confirmed_s() - posted_s_ : confirmed_s_;
}

bool SparseAllReduce::receive(const std::function<double()>& mean_factor) {
  const std::span<const Message> others = request_.wait();
  if (!is_second_pass_) {
    received_s_ = request_.received_s() - posted_s_;
    confirmed_s_ = request_.confirmed_s() - posted_s_;
  }
  const ByteView own = outbox_.messages[outbox_.slot];
  messages_.assign(others.begin(), others.end());
  messages_.insert(messages_.begin() + node_.engine.rank(),
                   {{},
                    is_second_pass_ || sent_.ends.empty() ? own : own.subspan(sent_.ends.back()),
                    outbox_.scalars[outbox_.slot]});
  if (!is_second_pass_) read_updates(mean_factor);
  if (sent_.slicing == Slicing::none) return true;
  if (!is_second_pass_) accumulate_slice();
  if (is_second_pass_ || sent_.slicing == Slicing::pipelined) {
    read_means();
    return true;
  }
  release();
  is_second_pass_ = true;
  const MessageFormat format = sent_.slices[rank()].format();
  Bytes& mean = outbox_.next_buffer();
  mean.resize(format.bytes());
  encode_mean(MessageWriter(format, mean));
  post(2 * step_ + 1, {{}, mean, {}}, {});
  return false;
}

void SparseAllReduce::read_updates(const std::function<double()>& mean_factor) {
  double total_weight = 0;
  std::ranges::fill(scalars_, 0.0);
  for (const Message& message : messages_) {
    for (std::size_t k = 0; k < scalars_.size(); ++k) scalars_[k] += message.scalars[k];
    total_weight += message.scalars.back();
  }
  total_weight /= mean_factor();
  const std::size_t elements = sent_.partition->slices[sent_.slicing == Slicing::none ? 0 : rank()].size;
  summands_.clear();
  for (const Message& message : messages_) {
    const double weight = message.scalars.back();
    add_summand(sent_.slicing == Slicing::pipelined ? parse_pipelined(message.bytes).slice : message.bytes,
                elements, weight > 0 ? static_cast<float>(weight / total_weight) : 0);
  }
}

void SparseAllReduce::accumulate_slice() {
  holds_slice_ = true;
  for (std::size_t chunk = 0; chunk < sliced_->chunks.size(); ++chunk) {
    if (sliced_->sources[chunk].slice != rank()) continue;
    const Buffer residual = sliced_->chunks[chunk].relative_to(sliced_->slices[rank()]).of(slice_residual_);
    ops::combine(residual, std::array{Term{static_cast<float>(codec_.error_decay), residual}});
    for (const auto& [message, weight] : summands_) {
      if (weight > 0) message.add_to(sliced_->sources[chunk].range, weight, residual);
    }
  }
}

void SparseAllReduce::read_means() {
  summands_.clear();
  for (std::size_t k = 0; k < messages_.size(); ++k) {
    const ByteView bytes = messages_[k].bytes;
    add_summand(is_second_pass_ ? bytes : parse_pipelined(bytes).mean, sliced_->slices[k].size, 1);
  }
}

// This node's own message needs no validation: a round does not send an update that is not finite.
void SparseAllReduce::add_summand(ByteView bytes, std::size_t elements, float weight) {
  const MessageReader message(bytes, elements);
  if (summands_.size() != rank()) message.validate();
  summands_.push_back({message, weight});
  charge(codec_.decode_cost, elements, bytes.size());
}

void SparseAllReduce::add_mean(std::size_t chunk, Buffer sum) const {
  const auto [slice, range] = sent_.partition->sources[chunk];
  if (sent_.slicing != Slicing::none) return summands_[slice].message.add_to(range, 1, sum);
  for (const auto& [message, weight] : summands_) {
    if (weight > 0) message.add_to(range, weight, sum);
  }
}

SparseAllReduce::Terms SparseAllReduce::own_terms(const OwnMessage& message, float weight) {
  Terms terms;
  for (std::size_t k = 0; k < message.slices.size(); ++k)
    message.slices[k].reader().append_terms(message.partition->slices[k].offset, weight, terms);
  return terms;
}

SparseAllReduce::Terms SparseAllReduce::mean_terms() const {
  Terms terms;
  for (std::size_t k = 0; k < summands_.size(); ++k) {
    const std::size_t first = sent_.slicing == Slicing::none ? 0 : sent_.partition->slices[k].offset;
    if (summands_[k].weight > 0) summands_[k].message.append_terms(first, summands_[k].weight, terms);
  }
  return terms;
}

void SparseAllReduce::release() {
  summands_.clear();
  loaded_.clear();
  if (!request_.is_open()) return;
  request_.release();
  outbox_.requests[sent_slot_] = std::move(request_);
}

void SparseAllReduce::charge(const CodecCost& cost, std::size_t elements, std::size_t message_bytes) const {
  node_.engine.charge_copy(
      cost.copied_bytes(static_cast<double>(elements), static_cast<double>(message_bytes)));
}

void SparseAllReduce::charge_own_message() const {
  for (const MessageWriter& slice : sent_.slices)
    charge(codec_.decode_cost, slice.format().elements(), slice.bytes().size());
}

void SparseAllReduce::clear_residual() {
  if (std::exchange(holds_slice_, false)) ops::fill(slice_residual_, 0);
}

void SparseAllReduce::serialize(Archive& archive) {
  if (!sliced_) return;
  if (archive.loading() && !archive.contains("slice_residual", slice_residual_.size)) return clear_residual();
  archive.buffer("slice_residual", slice_residual_.span(), /*is_rank_local=*/true);
  holds_slice_ = holds_slice_ || archive.loading();
}

void SparseAllReduce::save_round(Archive& archive, bool received) {
  int slices = static_cast<int>(sent_.slices.size()), sender = node_.engine.rank();
  archive.scalar("bits", sent_.bits);
  archive.scalar("slices", slices);
  archive.scalar("sender", sender);
  for (std::size_t k = 0; k < sent_.slices.size(); ++k)
    save_bytes(archive, fmt::format("slice.{}", k), sent_.slices[k].bytes());
  if (sent_.slicing == Slicing::pipelined) save_bytes(archive, "mean", sent_.means[rank()]);
  for (std::size_t k = 0; received && k < summands_.size(); ++k) {
    double weight = summands_[k].weight;
    archive.scalar(fmt::format("result.{}.weight", k), weight);
    save_bytes(archive, fmt::format("result.{}", k), summands_[k].message.bytes());
  }
}

void SparseAllReduce::load_message(Archive& archive) {
  double bits = 0;
  int slices = 0, sender = 0;
  archive.scalar("bits", bits);
  archive.scalar("slices", slices);
  archive.scalar("sender", sender);
  release();
  begin(bits, slices > 1 ? Slicing::pipelined : Slicing::none);
  has_loaded_mean_ = next_.slicing == Slicing::pipelined;
  if (std::ssize(next_.slices) != slices) return;
  for (std::size_t k = 0; k < next_.slices.size(); ++k) {
    load_bytes(archive, fmt::format("slice.{}", k), next_.slices[k].bytes());
    next_.slices[k].reader().validate();
  }
  if (has_loaded_mean_ && sender == node_.engine.rank()) {  // otherwise it is the mean of another slice
    load_bytes(archive, "mean", next_.means[rank()]);
    MessageReader(next_.means[rank()], sliced_->slices[rank()].size).validate();
  }
}

void SparseAllReduce::load_result(Archive& archive) {
  std::swap(sent_, next_);
  has_loaded_mean_ = false;
  loaded_.resize(others_.size() + 1);
  for (std::size_t k = 0; k < loaded_.size(); ++k) {
    double weight = 0;
    archive.scalar(fmt::format("result.{}.weight", k), weight);
    archive.bytes(fmt::format("result.{}", k), loaded_[k]);
    const MessageReader message(loaded_[k],
                                sent_.partition->slices[sent_.slicing == Slicing::none ? 0 : k].size);
    message.validate();
    summands_.push_back({message, static_cast<float>(weight)});
  }
}

}  // namespace tacit
