#include "method/delayed_round.h"

namespace tacit {

void DelayedRound::send() {
  const NodeBuffers& buffers = node_.buffers;
  ++count_;
  kind_ = node_.rounds.starts;
  received_ = false;
  sent_mass_ = node_.mass;
  gossip_.wait_sent(slot());
  if (!node_.method.looks_ahead) node_.ops.copy(buffers.x, snapshot());
  if (kind_ == RoundType::average) {
    node_.ops.copy(buffers.x, buffers.received);
    averaging_.send(buffers.received);
    if (node_.method.looks_ahead) {
      const DelayTiming& timing = node_.schedule.delay_timing();
      averaging_.look_ahead(timing.due_step - timing.sent_step);
      node_.ops.copy(buffers.x, snapshot());
    }
  } else {
    gossip_.send(node_.batch.step, snapshot(), sent_mass_, slot());
  }
  status_.mark_sent(node_.phase);
}

void DelayedRound::receive() {
  if (!is_receiving()) return;
  if (kind_ == RoundType::average) {
    averaging_.receive();  // check() rejects a delay with multi-pass codecs
    received_mass_ = 1;    // the mean of all masses
  } else {
    received_mass_ = gossip_.receive(snapshot(), node_.buffers.received);
  }
  received_ = true;
}

// Streaming methods merge the result. The others keep the local steps: x = result + (x - snapshot).
void DelayedRound::apply() {
  const NodeBuffers& buffers = node_.buffers;
  receive();
  if (is_average()) averaging_.apply(buffers.received);
  if (is_average() && is_streaming(node_.method.recipe)) {
    averaging_.merge();
    node_.mass = merged(node_.method.recipe, received_mass_, node_.mass);
  } else {
    node_.ops.combine(buffers.x,
                      std::array{Term{1, buffers.received}, Term{1, buffers.x}, Term{-1, snapshot()}});
    node_.mass = received_mass_ + (node_.mass - sent_mass_);
  }
  status_.open = false;
}

void DelayedRound::discard() {
  receive();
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
  averaging_.serialize_round(prefixed, is_average(), received_);
  if (!is_receiving()) return;
  if (is_average()) {
    averaging_.serialize_message(prefixed, timing.sent_step);
  } else if (archive.loading()) {
    gossip_.send(timing.sent_step, snapshot(), sent_mass_, slot());
  }
}

}  // namespace tacit
