#include "world/wire_rounds.h"

#include <algorithm>
#include <cassert>
#include <utility>

#include "math/halves.h"

namespace tacit {
namespace {

constexpr std::size_t weight = 0, came_at = 1, first_scalar = 2;  // indices into an all-reduce's scalars
constexpr std::size_t short_share = 16;  // below chunk_size() / 16, latency matters more than send order

// An empty payload counts as one byte, so that its completion is tracked.
std::size_t at_least_one(std::size_t bytes) {
  return std::max<std::size_t>(1, bytes);
}

}  // namespace

void Incoming::expect(int from, std::size_t numbers, Inboxes::Inbox inbox, std::size_t size) {
  peer = from;
  head.resize(numbers);
  body = std::move(inbox);
  expected = size;
  bytes = 0;
  head_came = false;
}

void WireExchange::open(const Exchange& exchange) {
  const Message& mine = exchange.message;
  assert((mine.buffer.size == 0 || mine.bytes.empty()) && "a message has either a buffer or encoded bytes");
  release();
  exchange_ = exchange;
  awaited_ = exchange.from.size();
  while (incoming_.size() < awaited_) incoming_.push_back(std::make_unique<Incoming>());
  const bool buffer = mine.buffer.size > 0;
  const auto body = [&](std::size_t k) {
    return buffer ? std::as_bytes(std::span<const float>(mine.buffer.at, mine.buffer.size))
                  : exchange.message_for(k).bytes;
  };
  const std::size_t most = buffer ? mine.buffer.size * sizeof(float) : exchange.most_bytes;
  std::size_t leaving = 0;
  for (std::size_t k = 0; k < exchange.to.size(); ++k) leaving += at_least_one(body(k).size());
  bytes_leaving_ = leaving;
  leaving_ = exchange.to.empty() ? 0 : 1;
  coming_ = static_cast<int>(awaited_);
  const Tag tag{exchange.channel, 0, exchange.step};
  // Initialize all entries first: the transport may report a message as soon as its receive is posted.
  for (std::size_t k = 0; k < awaited_; ++k)
    incoming_[k]->expect(exchange.from[k], mine.scalars.size(), inboxes_.take(most), most);
  for (std::size_t k = 0; k < awaited_; ++k) {
    Incoming& one = *incoming_[k];
    wire_.receive({one.peer, tag, one.head, one.body.bytes(0, most), buffer});
  }
  for (std::size_t k = 0; k < exchange.to.size(); ++k)
    wire_.send({exchange.to[k], tag, mine.scalars, body(k), 0, body(k).size()});
}

void WireExchange::came(int peer, const Landed& bytes) {
  const auto from =
      std::find_if(incoming_.begin(), incoming_.end(), [&](auto& one) { return one->peer == peer; });
  Incoming& one = **from;
  one.expected = bytes.total;
  one.bytes += bytes.last - bytes.first;
  if (bytes.first == 0) one.head_came = true;
  if (one.has(bytes.total)) --coming_;
}

void WireExchange::left(std::size_t first, std::size_t last) {
  const std::size_t bytes = at_least_one(last - first);
  if (bytes_leaving_.fetch_sub(bytes) == bytes) leaving_ = 0;
}

std::span<const Message> WireExchange::messages() {
  messages_.clear();
  for (std::size_t k = 0; k < awaited_; ++k) {
    const Incoming& one = *incoming_[k];
    Message message{{}, {}, one.head};
    if (exchange_.message.buffer.size > 0) {
      message.buffer = {one.body.floats(), exchange_.message.buffer.size};
    } else {
      message.bytes = one.body.bytes(0, one.bytes);
    }
    messages_.push_back(message);
  }
  return messages_;
}

void WireExchange::release() {
  for (const auto& one : incoming_) inboxes_.put_back(one->body);
}

Arrivals WireExchange::arrivals() const {
  Arrivals result;
  for (std::size_t k = 0; k < awaited_; ++k) {
    const Incoming& one = *incoming_[k];
    result.bytes += static_cast<double>(one.bytes);
    result.expected += static_cast<double>(one.expected);
    if (result.missing < 0 && !one.has(one.expected)) result.missing = one.peer;
  }
  return result;
}

WireMean::Other& WireMean::behind(int places) const {
  const int count = mean_.group.count;
  return *others_[static_cast<std::size_t>((place_ + places + count) % count)];
}

// Returns a member's slice in wire format, either in the buffer itself or in the packed copy.
std::span<std::byte> WireMean::travelling(int place) {
  const Buffer buffer = slice(mean_.buffer, place, mean_.group.count);
  if (mean_.number == Number::float32) return std::as_writable_bytes(std::span(buffer.at, buffer.size));
  const auto first = static_cast<std::size_t>(buffer.at - mean_.buffer.at), width = bytes_of(mean_.number);
  return packed_.bytes(first * width, (first + buffer.size) * width);
}

// Returns the elements that correspond to bytes [first, last) of a member's slice.
Buffer WireMean::numbers(int place, std::size_t first, std::size_t last) const {
  const std::size_t width = bytes_of(mean_.number);
  return slice(mean_.buffer, place, mean_.group.count).part(first / width, (last - first) / width);
}

void WireMean::open(const Mean& mean, double posted_s) {
  mean_ = mean;
  place_ = place_of(rank_);
  const int count = mean.group.count;
  while (others_.size() < static_cast<std::size_t>(count)) others_.push_back(std::make_unique<Other>());
  head_.assign({mean.weight, posted_s});
  head_.insert(head_.end(), mean.scalars.begin(), mean.scalars.end());
  coming_ = 0;
  if (count == 1) return;
  if (mean.number != Number::float32) {
    const auto packed = packed_.resized(mean.buffer.size * bytes_of(mean.number));
    kernels::pack(mean.number, mean.buffer.at, mean.buffer.size, packed.data());
  }
  mine_ = travelling(place_);
  arrived_.assign((mine_.size() + wire_.piece() - 1) / wire_.piece(), 0);
  heads_ = 0;
  coming_ = mine_.empty() ? 1 : count;  // one for all scatter receives, plus one per gather send
  for (int place = 0; place < count; ++place) {
    if (place != place_) expect(place);
  }
  post();
}

void WireMean::expect(int place) {
  Other& one = *others_[static_cast<std::size_t>(place)];
  one.expect(mean_.group.member(place), head_.size(), inboxes_.take(mine_.size()), mine_.size());
  one.slice = travelling(place);
  one.expected = mine_.size() + one.slice.size();
  one.given_leaving = at_least_one(one.slice.size());
  one.back_leaving = one.given_coming = mine_.size();
  one.back_coming = one.slice.size();
  coming_ += one.slice.empty() ? 1 : 2;  // the scatter send and the gather receive
}

void WireMean::post() {
  const int others = mean_.group.count - 1;
  const bool together = mine_.size() <= wire_.piece() / short_share;
  const int first = together ? others : 1;
  begun_ = together ? 2 * others : first;
  // Post all scatter receives up front, since data without a receive would block other rounds.
  for (int k = 1; k <= others; ++k) {
    Other& one = behind(-k);
    wire_.receive({one.peer, tag(0), one.head, one.body.bytes(0, mine_.size()), true});
  }
  // From here on, callbacks on other threads may advance this round.
  for (int k = 1; k <= first; ++k) give(behind(k));
}

void WireMean::give(const Other& one) {
  wire_.send({one.peer, tag(0), head_, one.slice, 0, one.slice.size()});
}

// The next send starts when the previous send and the concurrent receive are each within one chunk of
// completion. The overlap lets the new transfer ramp up.
bool WireMean::may_go_on() const {
  const int others = mean_.group.count - 1;
  const std::size_t tail = mine_.size() > wire_.piece() ? wire_.piece() : 0;
  if (begun_ > others) {
    return behind(begun_ - others).back_leaving <= tail && behind(others - begun_).back_coming <= tail;
  }
  const Other& from = behind(-begun_);
  return behind(begun_).given_leaving <= tail && from.head_came && from.given_coming <= tail;
}

void WireMean::go_on() {
  const int others = mean_.group.count - 1;
  while (begun_ < 2 * others && may_go_on()) {
    if (++begun_ <= others) {
      give(behind(begun_));
      continue;
    }
    for (std::size_t piece = 0; piece < arrived_.size(); ++piece) {
      if (arrived_[piece] > others) hand_back(behind(begun_ - others), piece);
    }
  }
}

void WireMean::came(int peer, const Tag& tag, std::size_t first, std::size_t last) {
  const int place = place_of(peer);
  Other& one = *others_[static_cast<std::size_t>(place)];
  one.bytes += last - first;
  int over = 0;
  if (tag.phase == 0) {
    over = take(one, first, last);
  } else {
    if (const Buffer back = numbers(place, first, last); mean_.number != Number::float32 && back.size > 0)
      kernels::unpack(mean_.number, one.slice.data() + first, back.size, back.at);
    one.back_coming -= last - first;
    over = one.back_coming == 0 ? 1 : 0;
  }
  go_on();
  coming_ -= over;  // last, because the caller may then reuse this object
}

// Returns the amount by which to decrement `pending_receives_`.
int WireMean::take(Other& one, std::size_t first, std::size_t last) {
  const int others = mean_.group.count - 1;
  one.given_coming -= last - first;
  if (last > first) ++arrived_[first / wire_.piece()];
  if (first == 0) {
    one.head_came = true;
    ++heads_;
  }
  if (heads_ < others) return 0;
  if (first > 0) {
    if (arrived_[first / wire_.piece()] == others) average(first / wire_.piece());
    return 0;
  }
  // All weights are now known, so average the chunks that are already complete.
  for (std::size_t piece = 0; piece < arrived_.size(); ++piece) {
    if (arrived_[piece] == others) average(piece);
  }
  return 1;
}

void WireMean::left(int peer, const Tag& tag, std::size_t first, std::size_t last) {
  Other& one = *others_[static_cast<std::size_t>(place_of(peer))];
  std::size_t& leaving = tag.phase == 0 ? one.given_leaving : one.back_leaving;
  leaving -= tag.phase == 0 ? at_least_one(last - first) : last - first;
  if (leaving > 0) return;
  // The result overwrites the slice that has just been sent.
  if (tag.phase == 0 && !one.slice.empty()) wire_.receive({one.peer, this->tag(1), {}, one.slice, true});
  go_on();
  --coming_;
}

// Averages one chunk of the local slice and sends it to the peers whose gather message has started.
void WireMean::average(std::size_t piece) {
  const int others = mean_.group.count - 1;
  const std::size_t first = piece * wire_.piece(), last = std::min(mine_.size(), first + wire_.piece());
  const Buffer out = numbers(place_, first, last);
  average_.clear();
  for (int place = 0; place <= others; ++place) {
    Other& one = *others_[static_cast<std::size_t>(place)];
    if (place == place_) {
      average_.add(out, mean_.weight);
    } else if (mean_.number == Number::float32) {
      average_.add({one.body.floats() + first / sizeof(float), out.size}, one.head[weight]);
    } else {
      one.unpacked.resize(std::max(one.unpacked.size(), out.size));
      kernels::unpack(mean_.number, one.body.bytes(first, last).data(), out.size, one.unpacked.data());
      average_.add({one.unpacked.data(), out.size}, one.head[weight]);
    }
  }
  average_.write(ops_, std::span(&out, 1), mean_.number);
  if (mean_.number != Number::float32) kernels::pack(mean_.number, out.at, out.size, mine_.data() + first);
  arrived_[piece] = others + 1;
  for (int k = 1; k <= begun_ - others; ++k) hand_back(behind(k), piece);
}

void WireMean::hand_back(const Other& one, std::size_t piece) {
  const std::size_t first = piece * wire_.piece();
  wire_.send({one.peer, tag(1), {}, mine_, first, std::min(mine_.size(), first + wire_.piece())});
}

double WireMean::close() {
  double last_s = head_[came_at];
  std::fill(mean_.scalars.begin(), mean_.scalars.end(), 0.0);
  for (int k = 0; k < mean_.group.count; ++k) {
    const auto& head = k == place_ ? head_ : others_[static_cast<std::size_t>(k)]->head;
    last_s = std::max(last_s, head[came_at]);
    for (std::size_t r = 0; r < mean_.scalars.size(); ++r) mean_.scalars[r] += head[first_scalar + r];
  }
  for (const auto& one : others_) inboxes_.put_back(one->body);
  return last_s;
}

// Reports a peer with an incomplete contribution before any peer that only waits for it. Picks the first in
// receive order, since it may be delaying the later ones.
Arrivals WireMean::arrivals() const {
  Arrivals result;
  result.phase = 1;
  int late = -1;
  for (int k = 1; k < mean_.group.count; ++k) {
    const Other& one = behind(-k);
    result.bytes += static_cast<double>(one.bytes);
    result.expected += static_cast<double>(one.expected);
    const bool gave = one.has(mine_.size());
    if (!gave) result.phase = 0;
    if (!gave && result.missing < 0) result.missing = one.peer;
    if (gave && late < 0 && one.bytes < one.expected) late = one.peer;
  }
  if (result.missing < 0) result.missing = late;
  return result;
}

}  // namespace tacit
