#include "capi/callback_rounds.h"

#include <algorithm>

#include "base/error.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

constexpr std::size_t weight = 0, posted_at = 1, first_scalar = 2;  // offsets in an all-reduce header

}  // namespace

void CallbackExchange::open(const Exchange& exchange) {
  const Message& own = exchange.message;
  max_bytes_ = exchange.max_bytes;
  to_.assign(exchange.to.begin(), exchange.to.end());
  from_.assign(exchange.from.begin(), exchange.from.end());
  incoming_.resize(std::max(incoming_.size(), from_.size()));
  messages_.assign(from_.size(), {});
  encoded_ = own.buffer.size == 0;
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
    peer.header.resize(own.scalars.size() + (encoded_ ? 1 : 0));
    network_.receive(from_[k], std::as_writable_bytes(std::span(peer.header)));
    if (!encoded_) messages_[k].buffer = {inbox_.floats() + k * own.buffer.size, own.buffer.size};
    network_.receive(from_[k], messages_[k].buffer);
    messages_[k].scalars = std::span(peer.header).subspan(encoded_ ? 1 : 0);
  }
  network_.post(tag_);
}

std::span<const Message> CallbackExchange::wait() {
  network_.wait(tag_);
  if (encoded_) exchange_bytes();
  return messages_;
}

void CallbackExchange::exchange_bytes() {
  for (std::size_t k = 0; k < to_.size(); ++k) network_.send(to_[k], bytes_[k]);
  for (std::size_t k = 0; k < from_.size(); ++k) {
    const double length = incoming_[k].header.front();
    if (!(length >= 0 && length <= static_cast<double>(max_bytes_)))
      fail("rank {} announced a message of {} bytes, but the limit is {}", from_[k], length, max_bytes_);
    const auto size = static_cast<std::size_t>(length);
    const std::span<std::byte> bytes = incoming_[k].bytes.resize(size).first(size);
    network_.receive(from_[k], bytes);
    messages_[k].bytes = bytes;
  }
  network_.post(tag_ + 1);
  network_.wait(tag_ + 1);
}

void CallbackAllReduce::open(const AllReduceOp& operation, double posted_s) {
  operation_ = operation;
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
}

double CallbackAllReduce::wait() {
  network_.wait(tag_);
  const Buffer own = slice_of(index_);
  average_.clear();
  for (const Member& peer : members_) average_.add(peer.contribution, peer.header[weight]);
  if (own.size > 0 && members_.size() > 1) average_.write(ops_, {&own, 1}, operation_.dtype);
  inboxes_.release(inbox_);
  if (operation_.buffer.size > 0) {
    for (int index = 0; index < operation_.group.count; ++index) {
      if (index == index_) continue;
      network_.send(operation_.group.member(index), own, operation_.dtype);
      network_.receive(operation_.group.member(index), slice_of(index), operation_.dtype);
    }
    network_.post(tag_ + 1);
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
