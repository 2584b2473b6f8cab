#include "capi/posted_rounds.h"

#include <algorithm>

#include "base/error.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

constexpr std::size_t weight = 0, came_at = 1, first_scalar = 2;  // offsets in an all-reduce header

}  // namespace

void PostedExchange::open(const Exchange& exchange) {
  const Message& mine = exchange.message;
  most_bytes_ = exchange.most_bytes;
  to_.assign(exchange.to.begin(), exchange.to.end());
  from_.assign(exchange.from.begin(), exchange.from.end());
  incoming_.resize(std::max(incoming_.size(), from_.size()));
  messages_.assign(from_.size(), {});
  encoded_ = mine.buffer.size == 0;
  release();
  inbox_ = inboxes_.take(from_.size() * mine.buffer.size * sizeof(float));
  bytes_.clear();
  heads_.resize(std::max(heads_.size(), to_.size()));
  for (std::size_t k = 0; k < to_.size(); ++k) {
    bytes_.push_back(exchange.message_for(k).bytes);
    std::vector<double>& head = heads_[k];
    head.clear();
    if (encoded_) head.push_back(static_cast<double>(bytes_.back().size()));
    head.insert(head.end(), mine.scalars.begin(), mine.scalars.end());
    post_.send(to_[k], std::as_bytes(std::span(head)));
    post_.send(to_[k], mine.buffer);
  }
  for (std::size_t k = 0; k < from_.size(); ++k) {
    Incoming& one = incoming_[k];
    one.head.resize(mine.scalars.size() + (encoded_ ? 1 : 0));
    post_.receive(from_[k], std::as_writable_bytes(std::span(one.head)));
    if (!encoded_) messages_[k].buffer = {inbox_.floats() + k * mine.buffer.size, mine.buffer.size};
    post_.receive(from_[k], messages_[k].buffer);
    messages_[k].scalars = std::span(one.head).subspan(encoded_ ? 1 : 0);
  }
  post_.go(tag_);
}

std::span<const Message> PostedExchange::wait() {
  post_.wait(tag_);
  if (encoded_) exchange_bytes();
  return messages_;
}

void PostedExchange::exchange_bytes() {
  for (std::size_t k = 0; k < to_.size(); ++k) post_.send(to_[k], bytes_[k]);
  for (std::size_t k = 0; k < from_.size(); ++k) {
    const double length = incoming_[k].head.front();
    if (!(length >= 0 && length <= static_cast<double>(most_bytes_)))
      fail("rank {} announced a message of {} bytes, but the limit is {}", from_[k], length, most_bytes_);
    const auto size = static_cast<std::size_t>(length);
    const std::span<std::byte> bytes = incoming_[k].bytes.resized(size).first(size);
    post_.receive(from_[k], bytes);
    messages_[k].bytes = bytes;
  }
  post_.go(tag_ + 1);
  post_.wait(tag_ + 1);
}

void PostedMean::open(const Mean& mean, double posted_s) {
  mean_ = mean;
  mine_ = (post_.rank() - mean.group.first) / mean.group.stride;
  members_.resize(static_cast<std::size_t>(mean.group.count));
  Member& me = members_[static_cast<std::size_t>(mine_)];
  me.head.assign({mean.weight, posted_s});
  me.head.insert(me.head.end(), mean.scalars.begin(), mean.scalars.end());
  me.given = slice_of(mine_);
  inbox_ = inboxes_.take((members_.size() - 1) * me.given.size * sizeof(float));
  float* next = inbox_.floats();
  for (int place = 0; place < mean.group.count; ++place) {
    if (place == mine_) continue;
    Member& one = members_[static_cast<std::size_t>(place)];
    const int rank = mean.group.member(place);
    one.head.resize(me.head.size());
    one.given = {next, me.given.size};
    next += me.given.size;
    post_.send(rank, std::as_bytes(std::span(me.head)));
    post_.send(rank, slice_of(place), mean.number);
    post_.receive(rank, std::as_writable_bytes(std::span(one.head)));
    post_.receive(rank, one.given, mean.number);
  }
  post_.go(tag_);
}

double PostedMean::wait() {
  post_.wait(tag_);
  const Buffer mine = slice_of(mine_);
  average_.clear();
  for (const Member& one : members_) average_.add(one.given, one.head[weight]);
  if (mine.size > 0 && members_.size() > 1) average_.write(ops_, {&mine, 1}, mean_.number);
  inboxes_.put_back(inbox_);
  if (mean_.buffer.size > 0) {
    for (int place = 0; place < mean_.group.count; ++place) {
      if (place == mine_) continue;
      post_.send(mean_.group.member(place), mine, mean_.number);
      post_.receive(mean_.group.member(place), slice_of(place), mean_.number);
    }
    post_.go(tag_ + 1);
    post_.wait(tag_ + 1);
  }
  std::fill(mean_.scalars.begin(), mean_.scalars.end(), 0.0);
  double last_s = 0;
  for (const Member& one : members_) {
    last_s = std::max(last_s, one.head[came_at]);
    for (std::size_t r = 0; r < mean_.scalars.size(); ++r) mean_.scalars[r] += one.head[first_scalar + r];
  }
  return last_s;
}

}  // namespace tacit
