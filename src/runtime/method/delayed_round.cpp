#include "method/delayed_round.h"

namespace tacit {

Buffer DelayedRound::snapshot() const {
  const std::vector<Buffer>& snapshots = node_.buffers.snapshots;
  return snapshots.empty() ? Buffer{} : snapshots[slot() % snapshots.size()];
}

void DelayedRound::send() {
  ++count_;
  kind_ = node_.rounds.starts;
  received_ = false;
  sent_mass_ = node_.mass;
  gossip_.wait_sent(slot());
  if (kind_ == RoundType::average) {
    average_.send(snapshot());
  } else {
    ops::copy(node_.buffers.x, snapshot());
    gossip_.send(node_.batch.step, snapshot(), sent_mass_, slot());
  }
  status_.mark_sent(node_.phase);
}

void DelayedRound::receive() {
  if (!status_.open || received_) return;
  if (kind_ == RoundType::average) {
    average_.receive();  // check() rejects a delay with multi-pass codecs
    received_mass_ = 1;  // the mean of all masses
  } else {
    received_mass_ = gossip_.receive(snapshot(), node_.buffers.received);
  }
  received_ = true;
}

// Except for streaming methods, the local steps are kept: x = result + (x - snapshot).
void DelayedRound::apply() {
  const NodeBuffers& buffers = node_.buffers;
  receive();
  if (is_average()) {
    average_.apply();
  } else {
    ops::combine(buffers.x, std::array{Term{1, buffers.received}, Term{1, buffers.x}, Term{-1, snapshot()}});
  }
  node_.mass = is_average() && is_streaming(node_.method.recipe)
                   ? merged(node_.method.recipe, received_mass_, node_.mass)
                   : received_mass_ + (node_.mass - sent_mass_);
  status_.open = false;
}

void DelayedRound::discard() {
  receive();
  average_.discard();
  status_.open = node_.schedule.delay_timing().open = false;
}

void DelayedRound::serialize(Archive& archive) {
  PrefixedArchive prefixed(archive, "delayed.");
  DelayTiming& timing = node_.schedule.delay_timing();
  auto kind = static_cast<int>(status_.open ? kind_ : RoundType::none);
  prefixed.scalar("kind", kind);
  prefixed.scalar("received", received_);
  prefixed.scalar("count", count_);
  prefixed.scalar("sent_step", timing.sent_step);
  prefixed.scalar("due_step", timing.due_step);
  prefixed.scalar("sent_mass", sent_mass_);
  prefixed.scalar("received_mass", received_mass_);
  if (archive.loading()) {
    kind_ = static_cast<RoundType>(kind);
    status_.open = timing.open = kind_ != RoundType::none;
  }
  if (!status_.open) return;
  if (is_average()) {
    scalars_.serialize_round(prefixed, received_);
    average_.serialize_round(prefixed, {timing.sent_step, received_, snapshot()});
  } else if (received_) {
    prefixed.buffer("result", node_.buffers.received.span());
  } else if (archive.loading()) {
    gossip_.send(timing.sent_step, snapshot(), sent_mass_, slot());
  }
}

}  // namespace tacit
