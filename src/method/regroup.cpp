// What becomes of a node where members of its job have gone or come.
#include "method/node.h"

namespace tacit {

// What an optimizer remembers is its program's business, where it has one.
bool Node::goes_on(const std::string& buffer) const {
  return may_be_averaged(buffer) && (storage_ == nullptr || !buffer.starts_with("inner"));
}

// A gradient that was under way is computed again, but for a program's, which is lost where no codec
// remembers it. An average comes later.
bool Node::abandon() {
  if (std::exchange(touched_, false)) give_back();
  const bool again = awaits_gradient_ && storage_ == nullptr;
  if (gradients_.open()) gradient_mean().take_back();
  if (again && gradients_.open() && buffers_.gradient_residual.size > 0)
    ops_.combine(buffers_.gradient_residual,
                 std::array{Term{1, buffers_.gradient_residual}, Term{-1, buffers_.gradient}});
  const bool flew = flight_.open();
  const Round& cut = flew ? flight_ : round_;
  if (cut.kind == RoundKind::average) unsay(cut, flew ? buffers_.snapshots[cut.snapshot] : buffers_.x);
  if (cut.momentum.open()) {  // some of it may be the others' by now
    for (const Buffer& buffer : buffers_.inner) ops_.fill(buffer, 0);
    state_began_ = batch_.step + 1;
  }
  Flight& flight = round_schedule_.flight();
  flight.open = false;
  flight.owes_average =
      flight.owes_average || cut.kind == RoundKind::average || (in_step_ && rounds_.opens == Opens::average);
  return std::exchange(in_step_, false) && !again;
}

// The difference that was said will be said again with the next average: of what its codec remembers only
// that is left which had not been said before.
void Node::unsay(const Round& round, Buffer model) {
  const Fragment& fragment = fragments_[round.fragment];
  const Buffer unsaid = fragment.of(buffers_.model_residual);
  if (unsaid.size == 0 || round.exact) return;
  means_[round.fragment].take_back();
  ops_.combine(unsaid, std::array{Term{1, unsaid}, Term{-1, fragment.of(model)},
                                  Term{1, fragment.of(buffers_.anchor)}});
}

void Node::carry_own(Archive& archive) {
  if (!archive.loading()) fetch();
  // Without its mass, of which others may have some.
  if (!archive.loading() && footing_.mass) ops_.copy(model(), buffers_.x);
  visit_buffers(method_, footing_, buffers_, [&](const std::string& name, Buffer& buffer) {
    if (!goes_on(name) && !name.starts_with("unsaid")) return;
    if (!archive.loading() || archive.holds(name, buffer.size)) tacit::carry(archive, ops_, name, buffer);
  });
  archive.scalar("dropped", dropped_);
  archive.scalar("rounds_with_all", rounds_with_all_);
}

void Node::take_up(Archive& archive) {
  visit_buffers(method_, footing_, buffers_, [&](const std::string& name, Buffer& buffer) {
    if (goes_on(name) && name != "parameters") tacit::carry(archive, ops_, name, buffer);
  });
  carry_common(archive);
}

void Node::carry_common(Archive& archive) {
  archive.scalar("averages", averages_);
  archive.scalar("state_began", state_began_);
  archive.scalar("said_rate", said_rate_);
  archive.scalar("highest_rate", highest_rate_);
  archive.scalar("owes_average", round_schedule_.flight().owes_average);
  round_schedule_.carry(archive);
}

std::vector<Buffer> Node::averageable() {
  std::vector<Buffer> found;
  visit_buffers(method_, footing_, buffers_, [&](const std::string& name, Buffer& buffer) {
    if (goes_on(name)) found.push_back(buffer);
  });
  return found;
}

// What was still to be said to the others may have been heard by some of them, or be of another model.
void Node::agree_anew(long rounds) {
  if (rounds_with_all_ < rounds) {
    for (const Buffer& unsaid : {buffers_.gradient_residual, buffers_.model_residual}) {
      if (unsaid.size > 0) ops_.fill(unsaid, 0);
    }
  }
  rounds_with_all_ = rounds + 1;
}

}  // namespace tacit
