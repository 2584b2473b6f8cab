#include "method/coded_mean.h"

#include <algorithm>
#include <cstring>

#include "math/kernels.h"
#include "method/node_buffers.h"
#include "method/round_schedule.h"

namespace tacit {
namespace {

// The messages of all members of a group, in rank order.
struct AllSaid {
  std::span<const Message> others;
  Message own;
  std::size_t place;

  [[nodiscard]] std::size_t size() const { return others.size() + 1; }
  const Message& operator[](std::size_t k) const { return k == place ? own : others[k < place ? k : k - 1]; }
};

// Returns the scalars to send with a message: those of the input, followed by its weight.
std::span<const double> with_weight(const Share& share, Outbox& outbox) {
  std::vector<double>& scalars = outbox.scalars[outbox.slot];
  scalars.assign(share.scalars.begin(), share.scalars.end());
  scalars.push_back(share.weight);
  return scalars;
}

// Sums in rank order and divides once. Weights are relative to the largest, so equal weights add no rounding
// error.
void read_mean(const Coder& coder, const AllSaid& all, Vec mean, std::span<double> sums) {
  std::fill(mean.begin(), mean.end(), 0.0F);
  std::fill(sums.begin(), sums.end(), 0.0);
  double heaviest = 0, total = 0;
  for (std::size_t k = 0; k < all.size(); ++k) heaviest = std::max(heaviest, all[k].scalars.back());
  for (std::size_t k = 0; k < all.size(); ++k) {
    const Message& said = all[k];
    for (std::size_t i = 0; i < sums.size(); ++i) sums[i] += said.scalars[i];
    if (said.bytes.empty()) continue;
    const double weight = said.scalars.back() / heaviest;
    coder.read(said.bytes, static_cast<float>(weight), mean);
    total += weight;
  }
  if (total > 1) kernels::divide(mean.data(), mean.size(), static_cast<float>(total));
}

}  // namespace

std::size_t LentMean::parts(const Mean& whole) const {
  const bool whole_only = part_ == 0 || whole.channel != Channel::gradients || !engine_.works_alone();
  return whole_only || whole.buffer.size == 0 ? 1 : (whole.buffer.size + part_ - 1) / part_;
}

bool LentMean::has_room(const Mean& whole) {
  const Request& before = flight(whole);
  return !before.open() || before.over();
}

Buffer LentMean::ready(const Mean& whole, std::size_t first) {
  const std::size_t size = size_of_part(whole);
  const Buffer left = rest(whole.buffer);
  const bool leaves = sent_ + 1 < parts(whole) && left.size >= first + size && has_room(whole);
  return leaves ? left.part(left.size - size, size) : Buffer{};
}

void LentMean::send_early(const Mean& whole, Buffer next) {
  finite_ = finite_ && engine_.ops().finite(next);
  post(whole, next);
}

void LentMean::open(const Mean& whole) {
  const std::size_t size = size_of_part(whole);
  while (sent_ + 1 < parts(whole)) {
    const Buffer left = rest(whole.buffer);
    post(whole, left.part(left.size - size, size));
  }
  post(whole, rest(whole.buffer));
}

void LentMean::post(const Mean& whole, Buffer buffer) {
  Request& mine = flight(whole);
  if (mine.open()) mine.finish_part();
  if (whole.number != Number::float32) engine_.ops().round(buffer, whole.number);
  const auto count = static_cast<long>(parts(whole)), part = static_cast<long>(sent_);
  const bool last = part + 1 == count;
  Mean mean = whole;
  mean.buffer = buffer;
  mean.step = whole.step * count + part;
  mean.channel = (count - 1 - part) % 2 == 0 ? whole.channel : Channel::early;
  if (!last) mean.scalars = {};
  mine = engine_.mean(mean);
  ++sent_;
  left_ += buffer.size;
}

void LentMean::close() {
  if (flights_[1].open()) flights_[1].finish_part();
  flights_[0].finish();  // the last bucket
  sent_ = left_ = 0;
  finite_ = true;
}

SlicedMean::SlicedMean(const Codec& codec, const Layout& layout, Outbox& outbox, Engine& engine)
    : codec_(codec), engine_(engine), ops_(engine.ops()), outbox_(outbox) {
  for (const Fragment& slice : cut(layout, engine.size()))
    slices_.push_back({slice.offset, slice.layout.size(), codec.start(slice.layout)});
  for (int rank = 0; rank < engine.size(); ++rank) {
    if (rank != engine.rank()) others_.push_back(rank);
  }
  if (codec.biased()) memory_.resize(mine().size);
}

// Returns separate random keys for each slice and for the second pass.
StepKeys SlicedMean::keys(std::size_t draw) const {
  return {share_.keys.step, share_.keys.own.at(draw), share_.keys.shared.at(draw)};
}

void SlicedMean::post(std::span<const std::size_t> ends, std::span<const double> scalars) {
  std::size_t most = 0;
  for (const Slice& slice : slices_) most = std::max(most, most_bytes(slice.size));
  request_ = engine_.exchange({share_.channel,
                               2 * share_.keys.step + pass_,
                               {{}, outbox_.messages[outbox_.slot], scalars},
                               others_,
                               others_,
                               most,
                               ends});
}

void SlicedMean::open(const Share& share) {
  share_ = share;
  pass_ = 0;
  Bytes& said = outbox_.turn();
  said.clear();
  own_.clear();
  ends_.clear();
  const Vec v = on_host(ops_, share.buffer, stage_);
  const Vec memory = share.memory.size == 0 ? Vec{} : on_host(ops_, share.memory, memory_stage_);
  for (std::size_t k = 0; k < slices_.size(); ++k) {
    const Slice& slice = slices_[k];
    part_.clear();
    if (share.weight > 0)
      slice.coder->write(0, keys(k), {of(slice, v), of(slice, memory), share.fade}, part_);
    if (&slice == &mine()) {
      own_.swap(part_);
    } else {
      said.insert(said.end(), part_.begin(), part_.end());
      ends_.push_back(said.size());
    }
  }
  if (!memory.empty()) write_back(ops_, memory, share.memory);
  post(ends_, with_weight(share, outbox_));
}

bool SlicedMean::next() {
  const AllSaid all{
      request_.wait(), {{}, own_, outbox_.scalars[outbox_.slot]}, static_cast<std::size_t>(engine_.rank())};
  if (pass_ == 0) {
    mean_.resize(mine().size);
    read_mean(*mine().coder, all, mean_, share_.scalars);
    outbox_.release(request_);
    say_mean();
    return true;
  }
  const Vec v = on_host(ops_, share_.buffer, stage_);
  for (std::size_t k = 0; k < all.size(); ++k) {
    const Vec mean = of(slices_[k], v);
    std::fill(mean.begin(), mean.end(), 0.0F);
    slices_[k].coder->read(all[k].bytes, 1, mean);
  }
  write_back(ops_, v, share_.buffer);
  outbox_.release(request_);
  return false;
}

void SlicedMean::say_mean() {
  pass_ = 1;
  own_said_.swap(own_);
  last_memory_ = memory_;
  Bytes& said = outbox_.turn();
  mine().coder->write(0, keys(slices_.size()), {mean_, memory_, share_.fade}, said);
  own_ = said;
  outbox_.scalars[outbox_.slot].clear();
  post({}, {});
}

void SlicedMean::take_back() {
  const bool passed_on = pass_ == 1;  // this rank has also encoded the mean of its slice
  if (passed_on) std::swap(memory_, last_memory_);
  if (share_.memory.size == 0 || share_.weight == 0) return;
  const Vec memory = on_host(ops_, share_.memory, memory_stage_);
  const ByteView said = outbox_.messages[passed_on ? 1 - outbox_.slot : outbox_.slot];
  std::size_t begin = 0, other = 0;
  for (const Slice& slice : slices_) {
    if (&slice == &mine()) {
      slice.coder->read(passed_on ? own_said_ : own_, 1, of(slice, memory));
      continue;
    }
    slice.coder->read(said.subspan(begin, ends_[other] - begin), 1, of(slice, memory));
    begin = ends_[other++];
  }
  write_back(ops_, memory, share_.memory);
}

void SlicedMean::carry(Archive& archive) {
  if (!codec_.biased()) return;
  const auto longer = [](const Slice& one, const Slice& other) { return one.size < other.size; };
  std::vector<float> kept = memory_;
  kept.resize(std::max_element(slices_.begin(), slices_.end(), longer)->size);  // the same size on every rank
  if (archive.loading() && !archive.holds("slice_residual", kept.size())) {
    return std::fill(memory_.begin(), memory_.end(), 0.0F);
  }
  archive.rank_local_buffer("slice_residual", kept);
  std::copy_n(kept.begin(), memory_.size(), memory_.begin());
}

CodedMean::CodedMean(const Codec& codec, const Layout& layout, Outbox& outbox, Engine& engine)
    : codec_(codec),
      engine_(engine),
      ops_(engine.ops()),
      outbox_(outbox),
      leaves_out_(codec.element_type() && (codec.part() == 0 || layout.size() <= codec.part())),
      lent_(engine, codec.part()) {
  if (codec.element_type()) return;
  if (in_slices(codec, engine.size(), outbox.flies)) {
    sliced_.emplace(codec, layout, outbox, engine);
    return;
  }
  coder_ = codec.start(layout);
  if (!codec.summable()) return;
  const std::span<std::byte> memory = engine.memory(codec.bytes(layout));
  summed_ = buffer_over(memory, memory.size() / sizeof(float));
}

void CodedMean::open(const Share& share) {
  share_ = share;
  share_.fade *= static_cast<float>(codec_.keep());
  pass_ = 0;
  if (codec_.element_type()) return lent_.open(mean_of(share));
  if (sliced_) return sliced_->open(share_);
  write();
  post();
}

Mean CodedMean::mean_of(const Share& share) const {
  return {share.channel, share.keys.step, share.buffer,          share.scalars,
          share.group,   share.weight,    *codec_.element_type()};
}

void CodedMean::write() {
  Bytes& said = outbox_.turn();
  Source source{on_host(ops_, share_.buffer, stage_)};
  const bool remembers = share_.memory.size > 0 && share_.weight > 0;
  if (remembers) {
    source.memory = on_host(ops_, share_.memory, memory_stage_);
    source.fade = share_.fade;
  }
  coder_->write(pass_, share_.keys, source, said);
  if (remembers) write_back(ops_, source.memory, share_.memory);
}

void CodedMean::post() {
  Bytes& said = message();
  if (!codec_.summable()) {
    if (share_.weight == 0) said.clear();
    return post_to_all(said);
  }
  const Buffer buffer = summed_.part(0, said.size() / sizeof(float));
  ops_.write({reinterpret_cast<const float*>(said.data()), buffer.size}, buffer);
  const auto scalars = pass_ == 0 ? share_.scalars : std::span<double>{};
  request_ = engine_.mean({share_.channel, name(), buffer, scalars, share_.group, share_.weight});
}

void CodedMean::post_to_all(ByteView said) {
  others_.clear();
  for (int k = 0; k < share_.group.count; ++k) {
    if (share_.group.member(k) != engine_.rank()) others_.push_back(share_.group.member(k));
  }
  const auto scalars = with_weight(share_, outbox_);
  const std::size_t most = most_bytes(share_.buffer.size);
  request_ = engine_.exchange({share_.channel, name(), {{}, said, scalars}, others_, others_, most});
}

// Returns the mean of the messages of the current pass.
Vec CodedMean::sum() {
  return on_host(ops_, summed_.part(0, message().size() / sizeof(float)), stage_);
}

bool CodedMean::next() {
  if (codec_.element_type()) {
    lent_.close();
    return false;
  }
  if (sliced_) return sliced_->next();
  if (!codec_.summable()) {
    read_all();
    return false;
  }
  request_.finish();
  coder_->heard(pass_, std::as_bytes(sum()));
  if (++pass_ < codec_.passes()) {
    write();
    post();
    return true;
  }
  read_sum();
  return false;
}

void CodedMean::read_all() {
  const auto place = static_cast<std::size_t>((engine_.rank() - share_.group.first) / share_.group.stride);
  const AllSaid all{request_.wait(), {{}, message(), outbox_.scalars[outbox_.slot]}, place};
  const Vec v = on_host(ops_, share_.buffer, stage_);
  read_mean(*coder_, all, v, share_.scalars);
  write_back(ops_, v, share_.buffer);
  outbox_.release(request_);
}

void CodedMean::read_sum() {
  if (codec_.corrects() && share_.weight == 0) return;
  const Vec mean = sum();
  const Vec v = on_host(ops_, share_.buffer, memory_stage_);  // `stage_` may hold the mean
  if (!codec_.corrects()) std::fill(v.begin(), v.end(), 0.0f);
  coder_->read(std::as_bytes(mean), 1, v);
  write_back(ops_, v, share_.buffer);
}

void CodedMean::take_back() {
  if (sliced_) return sliced_->take_back();
  if (share_.memory.size == 0 || share_.weight == 0) return;
  if (pass_ + 1 < codec_.passes()) return;  // only the last pass subtracts from the residual
  const Vec memory = on_host(ops_, share_.memory, memory_stage_);
  coder_->read(message(), 1, memory);
  write_back(ops_, memory, share_.memory);
}

void CodedMean::carry(Archive& archive) {
  if (coder_) coder_->carry(archive);
  if (sliced_) sliced_->carry(archive);
}

void CodedMean::carry_message(Archive& archive) {
  if (!coder_) return;
  auto size = static_cast<std::int64_t>(message().size());
  archive.scalar("message_bytes", size);
  message().resize(static_cast<std::size_t>(size));
  std::vector<float> words((message().size() + sizeof(float) - 1) / sizeof(float));
  std::memcpy(words.data(), message().data(), message().size());
  archive.buffer("message", words);
  std::memcpy(message().data(), words.data(), message().size());
}

void CodedMean::say_again(Archive& archive, const Share& share) {
  share_ = share;
  pass_ = 0;
  if (codec_.element_type()) return lent_.open(mean_of(share));
  share_.memory = {};  // the saved residual already accounts for this message
  write();             // decoding depends on state that encoding sets
  share_.memory = share.memory;
  carry_message(archive);
  post();
}

}  // namespace tacit
