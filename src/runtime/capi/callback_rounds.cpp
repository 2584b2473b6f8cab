#include "capi/callback_rounds.h"

#include <algorithm>
#include <array>
#include <utility>

#include "base/error.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

constexpr std::size_t weight = 0, posted_at = 1, first_scalar = 2;  // offsets in an all-reduce header

// A weight of zero becomes negligible instead, so that the result is the plain average if all are zero.
float native_weight(double sent) {
  constexpr float negligible = 0x1p-50F;
  return std::max(static_cast<float>(sent), negligible);
}

}  // namespace

void CallbackExchange::open(const Exchange& exchange) {
  const Message& own = exchange.message;
  to_.assign(exchange.to.begin(), exchange.to.end());
  from_.assign(exchange.from.begin(), exchange.from.end());
  incoming_.resize(std::max(incoming_.size(), from_.size()));
  messages_.assign(from_.size(), {});
  encoded_ = own.buffer.size == 0;
  knows_sizes_ = encoded_ && exchange.max_bytes == 0;
  release();
  inbox_ = inboxes_.acquire(from_.size() * own.buffer.size * sizeof(float));
  bytes_.clear();
  headers_.resize(std::max(headers_.size(), to_.size()));
  for (std::size_t k = 0; k < to_.size(); ++k) {
    bytes_.push_back(exchange.message_for(k).bytes);
    std::vector<double>& header = headers_[k];
    header.clear();
    if (encoded_) header.push_back(static_cast<double>(bytes_.back().size()));
    header.insert(header.end(), own.scalars.begin(), own.scalars.end());
    network_.send(to_[k], std::as_bytes(std::span(header)));
    network_.send(to_[k], own.buffer);
  }
  for (std::size_t k = 0; k < from_.size(); ++k) {
    Incoming& peer = incoming_[k];
    peer.max_bytes = exchange.max_bytes_from(k);
    peer.header.resize(own.scalars.size() + (encoded_ ? 1 : 0));
    network_.receive(from_[k], std::as_writable_bytes(std::span(peer.header)));
    if (!encoded_) messages_[k].buffer = {inbox_.floats() + k * own.buffer.size, own.buffer.size};
    network_.receive(from_[k], messages_[k].buffer);
    messages_[k].scalars = std::span(peer.header).subspan(encoded_ ? 1 : 0);
  }
  if (knows_sizes_) queue_bytes(/*pads=*/true);
  network_.post(tag_);
  must_post_payloads_ = encoded_ && !knows_sizes_;
}

void CallbackExchange::post_payloads() {
  if (!std::exchange(must_post_payloads_, false)) return;
  network_.wait(tag_);
  read_sizes();
  queue_bytes(/*pads=*/false);
  network_.post(tag_ + 1);
}

std::span<const Message> CallbackExchange::wait() {
  post_payloads();
  network_.wait(encoded_ && !knows_sizes_ ? tag_ + 1 : tag_);
  if (!encoded_) return messages_;
  if (knows_sizes_) read_sizes();
  for (std::size_t k = 0; k < from_.size(); ++k)
    messages_[k].bytes = incoming_[k].bytes.bytes(0, static_cast<std::size_t>(incoming_[k].header.front()));
  return messages_;
}

void CallbackExchange::read_sizes() {
  for (std::size_t k = 0; k < from_.size(); ++k) {
    const double length = incoming_[k].header.front();
    const std::size_t limit = incoming_[k].max_bytes;
    if (!(length >= 0 && length <= static_cast<double>(limit)))
      fail("rank {} announced a message of {} bytes, but the limit is {}", from_[k], length, limit);
  }
}

// If it `pads`, every message has its largest size. Otherwise the headers must have arrived.
void CallbackExchange::queue_bytes(bool pads) {
  for (std::size_t k = 0; k < to_.size(); ++k) {
    if (pads && bytes_[k].empty() && !from_.empty()) {
      zeros_.resize(incoming_.front().max_bytes);
      bytes_[k] = zeros_;
    }
    network_.send(to_[k], bytes_[k]);
  }
  for (std::size_t k = 0; k < from_.size(); ++k) {
    Incoming& peer = incoming_[k];
    network_.receive(
        from_[k], peer.bytes.resize(pads ? peer.max_bytes : static_cast<std::size_t>(peer.header.front())));
  }
}

void CallbackAllReduce::open(const AllReduceOp& operation, double posted_s) {
  operation_ = operation;
  const Channel channel = operation.channel;
  const bool trains = channel == Channel::gradients || channel == Channel::early_gradients ||
                      channel == Channel::average || channel == Channel::momentum;
  is_native_ = network_.can_all_reduce() && trains && operation.buffer.size > 0 &&
               operation.group.count == network_.size() &&
               operation.dtype != DType::fp16;  // which may overflow
  index_ = (network_.rank() - operation.group.first) / operation.group.stride;
  members_.resize(static_cast<std::size_t>(operation.group.count));
  Member& self = members_[static_cast<std::size_t>(index_)];
  self.header.assign({operation.weight, posted_s});
  self.header.insert(self.header.end(), operation.scalars.begin(), operation.scalars.end());
  self.contribution = slice_of(index_);
  inbox_ = inboxes_.acquire((members_.size() - 1) * self.contribution.size * sizeof(float));
  float* next = inbox_.floats();
  for (int index = 0; index < operation.group.count; ++index) {
    if (index == index_) continue;
    Member& peer = members_[static_cast<std::size_t>(index)];
    const int rank = operation.group.member(index);
    peer.header.resize(self.header.size());
    peer.contribution = {next, self.contribution.size};
    next += self.contribution.size;
    network_.send(rank, std::as_bytes(std::span(self.header)));
    network_.send(rank, slice_of(index), operation.dtype);
    network_.receive(rank, std::as_writable_bytes(std::span(peer.header)));
    network_.receive(rank, peer.contribution, operation.dtype);
  }
  network_.post(tag_);
  must_post_all_gather_ = !is_native_;
  if (!is_native_) return;
  if (const float factor = native_weight(operation.weight); factor != 1) {
    ops_.combine(operation.buffer, std::array{Term{factor, operation.buffer}});
    if (operation.dtype != DType::float32) ops_.round(operation.buffer, operation.dtype);
  }
  network_.all_reduce(tag_ + 1, operation.buffer, operation.dtype);
}

bool CallbackAllReduce::is_complete() const {
  return is_native_ && network_.can_poll() && network_.poll(tag_) >= 0 && network_.poll(tag_ + 1) >= 0;
}

void CallbackAllReduce::finish_native() {
  network_.wait(tag_);
  network_.wait(tag_ + 1);
  double total = 0;
  for (const Member& member : members_) total += native_weight(member.header[weight]);
  ops_.combine(operation_.buffer, std::array{Term{static_cast<float>(1 / total), operation_.buffer}});
}

void CallbackAllReduce::post_all_gather() {
  if (!std::exchange(must_post_all_gather_, false)) return;
  network_.wait(tag_);
  const Buffer own = slice_of(index_);
  average_.clear();
  for (const Member& peer : members_) average_.add(peer.contribution, peer.header[weight]);
  if (own.size > 0 && members_.size() > 1) average_.write(ops_, {&own, 1}, operation_.dtype);
  inboxes_.release(inbox_);
  if (operation_.buffer.size == 0) return;
  for (int index = 0; index < operation_.group.count; ++index) {
    if (index == index_) continue;
    network_.send(operation_.group.member(index), own, operation_.dtype);
    network_.receive(operation_.group.member(index), slice_of(index), operation_.dtype);
  }
  network_.post(tag_ + 1);
}

double CallbackAllReduce::wait() {
  post_all_gather();
  if (is_native_) {
    finish_native();
  } else if (operation_.buffer.size > 0) {
    network_.wait(tag_ + 1);
  }
  std::fill(operation_.scalars.begin(), operation_.scalars.end(), 0.0);
  double last_s = 0;
  for (const Member& peer : members_) {
    last_s = std::max(last_s, peer.header[posted_at]);
    for (std::size_t r = 0; r < operation_.scalars.size(); ++r)
      operation_.scalars[r] += peer.header[first_scalar + r];
  }
  return last_s;
}

}  // namespace tacit
