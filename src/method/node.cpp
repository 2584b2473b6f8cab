#include "method/node.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <utility>

#include "base/error.h"
#include "method/wait_share.h"

namespace tacit {

Node::Node(const NodeSettings& settings, Engine& engine)
    : method_(settings.method),
      layout_(settings.layout),
      horizon_(settings.horizon),
      engine_(engine),
      ops_(engine.ops()),
      storage_(settings.storage),
      samples_(static_cast<double>(settings.samples)),
      footing_(footing_of(settings, engine)),
      fragments_(cut(layout_, method_.recipe.fragments)),
      buffers_(take_buffers(method_, footing_, layout_.size(), engine)),
      round_schedule_(method_, horizon_),
      gossip_(settings, buffers_, footing_.mass, engine),
      gradients_mean_(*method_.gradients, layout_, gradients_out_, engine),
      exact_mean_(*method_.exact, layout_, gradients_out_, engine),
      drift_(engine, storage_) {
  averages_out_.flies = method_.recipe.lag > 0;
  for (const Fragment& fragment : fragments_) {
    means_.emplace_back(*method_.global_codec, fragment.layout, averages_out_, engine);
  }
  outer_parts_.resize(buffers_.outer.size());
}

void Node::fetch() {
  fetch(false);
}

UpdateCheck Node::fetch(bool check) {
  if (storage_ == nullptr) return UpdateCheck::not_checked;
  const Buffer fetched = footing_.mass ? buffers_.gradient : buffers_.x;  // the gradient is no longer needed
  if (footing_.x.size == 0) storage_->fetch(Role::parameters, 0, fetched);
  const UpdateCheck result = check ? storage_->check_update(fetched) : UpdateCheck::not_checked;
  if (!footing_.mass) return result;
  // The program trains the debiased model, so its update is added to the numerator.
  ops_.combine(buffers_.x, std::array{Term{1, buffers_.x}, Term{1, fetched}, Term{-1, buffers_.debiased}});
  ops_.copy(fetched, buffers_.debiased);
  return result;
}

void Node::give_back() {
  if (storage_ == nullptr) return;
  const Buffer current = model();
  if (footing_.x.size == 0) storage_->put(Role::parameters, 0, current);
  storage_->synchronized(current);
}

void Node::rebase() {
  if (flight_.open()) {
    collect();
    if (flight_.momentum.open()) flight_.momentum.finish();
    flight_.kind = RoundKind::none;
    round_schedule_.flight().open = false;
  }
  if (footing_.x.size == 0) storage_->fetch(Role::parameters, 0, buffers_.x);
  mass_ = 1;
  learnt_ = 0;
  if (buffers_.anchor.size > 0) ops_.copy(buffers_.x, buffers_.anchor);
  gossip_.agree(buffers_.x);
  for (const Buffer& pending : {buffers_.gradient_residual, buffers_.model_residual}) {
    if (pending.size > 0) ops_.fill(pending, 0);
  }
  give_back();
}

void Node::begin(long step) {
  if (step > 0) round_schedule_.begin(step);
  state_began_ = step;
  if (buffers_.anchor.size > 0) ops_.copy(buffers_.x, buffers_.anchor);
  give_back();
}

Buffer Node::model() {
  if (!footing_.mass) return buffers_.x;
  const Term numerator{static_cast<float>(1.0 / mass_), buffers_.x};
  ops_.combine(buffers_.debiased, {&numerator, 1});
  return buffers_.debiased;
}

StepKeys Node::keys(Channel channel) const {
  return coder_keys(method_.recipe.seed, engine_.rank(), batch_.step, channel);
}

// A program that trains by itself judges by itself, unless its gradient is to be sent.
bool Node::looks_at_gradient() const {
  if (program_averages()) return false;
  return storage_ == nullptr || over_all_ || method_.recipe.groups > 1 ||
         method_.correct == Correct::tracking;
}

// What is not finite goes no further.
void Node::judge(const Batch& batch) {
  const LentMean& sent = gradients_mean_.lent();
  usable_ = !batch.drained && std::isfinite(batch.loss) && sent.finite() &&
            (!looks_at_gradient() || ops_.finite(sent.rest(buffers_.gradient)));
  double missing = usable_ ? 0 : 1;  // no shard of a gradient goes without the others
  if (program_averages() && !storage_->commit_gradients()) missing = 1;
  if (storage_ != nullptr && (looks_at_gradient() || program_averages()))
    storage_->add_over_shards({&missing, 1});
  usable_ = missing == 0;
  votes_.drained = batch.drained ? 1 : 0;
  // Who has sent a part of a gradient and then has none is to blame as well.
  const bool sends_nothing = batch.drained && sent.rest(buffers_.gradient).size == buffers_.gradient.size;
  votes_.not_finite = usable_ || sends_nothing ? 0 : 1;
  if (votes_.not_finite > 0) ++dropped_;
  if (!usable_) {
    if (!program_averages()) ops_.fill(sent.rest(buffers_.gradient), 0);
    return;
  }
  const bool last_only = method_.schedule->wants_last_loss();
  loss_sum_ = last_only ? batch.loss : loss_sum_ + batch.loss;
  loss_count_ = last_only ? 1 : loss_count_ + 1;
}

CodedMean& Node::gradient_mean() {
  const bool coded =
      over_all_ && !program_averages() && &method_.gradient_codec(rounds_.due) == method_.gradients.get();
  return coded ? gradients_mean_ : exact_mean_;
}

bool Node::sends_early() const {
  return engine_.works_alone() && method_.shares_gradients() && !program_averages() &&
         method_.gradients->part() > 0;
}

Share Node::gradient_share(double weight) {
  const int size = static_cast<int>(method_.recipe.groups);
  const Group group{engine_.rank() / size * size, 1, size};
  // Memory is kept in units of the gradient: where the rate drops, old gradients still move as far as they
  // would have.
  const double fade = said_rate_ > 0 ? said_rate_ / unit_ : 1;
  return {over_all_ ? Channel::gradients : Channel::group,
          program_averages() ? Buffer{} : buffers_.gradient,
          over_all_ ? buffers_.gradient_residual : Buffer{},
          static_cast<float>(fade),
          {gradients_.scalars.data(), method_.gradient_scalars()},
          over_all_ ? everyone() : group,
          weight,
          keys(Channel::gradients)};
}

void Node::complete_gradients(long step, std::size_t first) {
  batch_.step = step;
  over_all_ = true;
  const Share share = gradient_share(samples_);
  for (Buffer next = gradients_mean_.ready(share, first); next.size > 0;
       next = gradients_mean_.ready(share, first)) {
    if (storage_ != nullptr) {
      const std::size_t rest = gradients_mean_.lent().rest(buffers_.gradient).size;
      storage_->fetch_gradient(rest - next.size, next);
    }
    gradients_mean_.send_early(share, next);
  }
}

void Node::open_gradients(const Batch& batch) {
  batch_ = batch;
  computed_s_ += batch.computed_s;
  ++steps_timed_;
  waited_before_s_ = engine_.traffic().waited_s;
  // Divided by a rate that falls to nothing, numbers would grow without end, and momentum would carry them
  // into its next rise.
  highest_rate_ = std::max(highest_rate_, rate());
  unit_ = std::max(rate(), highest_rate_ / 10);
  rounds_ = round_schedule_.at(batch.step);
  in_step_ = true;
  heard_ = {};
  over_all_ = method_.shares_gradients() || rounds_.due == Due::gradients;
  if (storage_ != nullptr && looks_at_gradient() && !batch.drained) {
    storage_->fetch_gradient(0, gradients_mean_.lent().rest(buffers_.gradient));
  }
  judge(batch);
  if (!over_all_ && method_.recipe.groups == 1) return;
  const auto [first, second] = votes_.pack();
  gradients_.scalars = {usable_ ? 1.0 : 0.0, first, second, over_all_ ? std::exchange(wait_term_, 0) : 0};
  awaits_gradient_ = true;
  gradient_mean().open(gradient_share(usable_ ? samples_ : 0));
  if (over_all_ && usable_) said_rate_ = unit_;
  gradients_.kind = RoundKind::gradients;
  gradients_.phase = phase_;
}

bool Node::close_gradients() {
  if (!gradients_.open()) return true;
  if (gradient_mean().next()) {
    gradients_.phase = phase_;
    return false;
  }
  gradients_.kind = RoundKind::none;
  awaits_gradient_ = false;
  usable_ = gradients_.scalars[0] > 0;
  if (!over_all_) return true;
  if (!batch_.drained) ++rounds_with_all_;  // else its model stays behind
  heard_ = Votes::unpack(gradients_.scalars[1], gradients_.scalars[2]);
  observe_wait_share(gradients_.scalars[3]);
  if (storage_ != nullptr) storage_->hear(heard_.not_finite == 0);
  // Where gradients have been said only in part, all skip the step, and nothing is forgotten.
  if (heard_.not_finite > 0 && (program_averages() || !gradients_mean_.leaves_out())) {
    if (votes_.not_finite == 0) ++dropped_;
    usable_ = false;
    gradients_mean_.take_back();
  }
  return true;
}

bool Node::begin_update() {
  // The mean of the trackers over all nodes always equals the mean of the gradients.
  if (method_.correct == Correct::tracking) {
    const Buffer tracker = buffers_.tracker, gradient = buffers_.gradient;
    ops_.combine(tracker, std::array{Term{1, tracker}, Term{1, gradient}, Term{-1, buffers_.previous}});
    ops_.copy(gradient, buffers_.previous);
    ops_.copy(tracker, gradient);  // the optimizer may overwrite the gradient
  }
  // Bias corrections treat a missing gradient as zero; skipping the step would leave a permanent error.
  const bool steps = usable_ || method_.correct != Correct::none;
  if (steps && !batch_.drained) learnt_ += std::llround(samples_);
  return steps;
}

void Node::step_optimizer() {
  const Buffer gradient = buffers_.gradient;
  if (const double max_norm = method_.inner->longest(); max_norm > 0) {
    const double norm = std::sqrt(ops_.dot(gradient, gradient));
    if (!(norm <= max_norm))
      ops_.combine(gradient, std::array{Term{static_cast<float>(max_norm / norm), gradient}});
  }
  method_.inner->step(ops_, layout_,
                      {buffers_.x, gradient, buffers_.inner, batch_.step - state_began_, rate()});
}

void Node::end_update() {
  const bool is_fetched = storage_ != nullptr && method_.correct != Correct::none;
  if (is_fetched) storage_->fetch(Role::parameters, 0, buffers_.x);
  // Exact diffusion, in its numerically stable form: add the total displacement that mixing has caused.
  if (method_.correct == Correct::d2)
    ops_.combine(buffers_.x, std::array{Term{1, buffers_.x}, Term{1, buffers_.diffusion_correction}});
  // A program without data makes no updates. Its model is now outdated, and the others have all its samples.
  if (storage_ != nullptr && batch_.drained && over_all_ && usable_) learnt_ = 0;
  touched_ = storage_ == nullptr || footing_.mass || touches_model();
  if (!touched_) return;
  const UpdateCheck check = is_fetched ? storage_->check_update(buffers_.x) : fetch(true);
  rejected_ = check == UpdateCheck::rejected;
  if (rejected_) learnt_ = 0;
  if (check != UpdateCheck::not_checked) return;
  // On a program's device a look makes the host wait: where every step touches the model, one in some is
  // enough.
  const bool looks = footing_.x.size == 0 || rounds_.opens != Opens::gossip || batch_.step % 16 == 0;
  if (looks && !ops_.finite(buffers_.x)) fail_not_finite("the parameters are");
}

void Node::fail_not_finite(const std::string& what) const {
  if (storage_ != nullptr) {
    fail(
        "rank {}: {} not finite after step {} at learning rate {}; lower the learning rate or clip gradients",
        engine_.rank(), what, batch_.step, rate());
  }
  fail("node {}: {} not finite after step {} at learning rate {}; lower {}the rate of `inner`",
       engine_.rank(), what, batch_.step, rate(),
       method_.recipe.consensus_step_size < 1 ? "`consensus_step_size` or " : "");
}

// The rounds of parameters.

// Whether the rounds of this step read or change the parameters.
bool Node::touches_model() const {
  return rounds_.lands || rounds_.opens != Opens::nothing || method_.schedule->watches_drift();
}

void Node::open_round() {
  // Where models are averaged now, how far they had parted before is of no use.
  if (const auto drift = drift_.hear(); drift && rounds_.opens != Opens::average)
    round_schedule_.hear(*drift);
  if (rounds_.lands) arrive();
  if (rounds_.flies) {
    depart();
  } else if (rounds_.opens == Opens::average) {
    // Anchors are averaged, and not what local steps have made of them since.
    if (method_.outer_on == OuterOn::gossip) step_outer(fragments_[0], buffers_.x, buffers_.x);
    open_average(round_, to_average());
  } else if (rounds_.opens == Opens::gossip) {
    // Buffers that are lent change places; encoded messages take turns.
    round_.snapshot = method_.gossip_mode() == GossipMode::exact ? 0 : departures_++ % 2;
    open_gossip(round_, buffers_.x);
  }
  if (method_.schedule->watches_drift() && rounds_.opens != Opens::average)
    drift_.open(batch_.step, phase_, buffers_);
  if (!method_.heard_by_all() && (batch_.step + 1) % method_.recipe.stop_check_every == 0) open_agreement();
}

bool Node::close_round() {
  if (round_.kind == RoundKind::average && !close_average()) return false;
  if (round_.kind == RoundKind::gossip) {
    gossip_.close(round_);
    mass_ = round_.mass_agreed;
    if (method_.outer_on == OuterOn::gossip) step_outer(fragments_[0], buffers_.x, buffers_.mixed);
  }
  if (agreement_.open()) {
    agreement_.request.finish();
    agreement_.kind = RoundKind::none;
    heard_ = Votes::unpack(agreement_.scalars[0], agreement_.scalars[1]);
  }
  const double waited_s = engine_.traffic().waited_s - waited_before_s_;
  waited_s_ += waited_s;
  if (rounds_.timed()) wait_term_ = wait_share_term(waited_s, batch_.computed_s);
  in_step_ = false;
  round_schedule_.close(batch_.step);
  if (std::exchange(touched_, false)) give_back();
  return true;
}

void Node::open_agreement() {
  const auto [first, second] = votes_.pack();
  agreement_.scalars = {first, second};
  agreement_.request =
      engine_.mean({Channel::agreement, batch_.step, {}, {agreement_.scalars.data(), 2}, everyone()});
  agreement_.kind = RoundKind::agreement;
  agreement_.phase = phase_;
}

void Node::finish() {
  drift_.hear();  // so that nothing stays under way
  if (storage_ != nullptr) storage_->finish(weight());
  rounds_ = round_schedule_.end();
  touched_ = touches_model();
  if (touched_) fetch();
  if (rounds_.lands) arrive();
  if (rounds_.opens == Opens::average) open_average(round_, to_average());
}

void Node::open_gossip(Round& round, Buffer sent) {
  round.mass = mass_;
  gossip_.open(round, batch_.step, sent);
  round.phase = phase_;
}

// The model, or a copy of it where something of the local value is kept, or all of it if the round is cut.
Buffer Node::to_average() {
  if (method_.recipe.merge == 0 && !footing_.regroups) return buffers_.x;
  ops_.copy(buffers_.x, buffers_.arrived);
  return buffers_.arrived;
}

void Node::open_average(Round& round, Buffer sent) {
  round.fragment = rounds_.fragment;
  round.exact = rounds_.due == Due::exact;
  round.mass = mass_;
  round.mass_agreed = 1;  // the mean of the masses, so the mean of the numerators is the model's
  round.weight = weight();
  learnt_ = 0;
  Votes votes = votes_;
  votes.silent = round.weight > 0 ? 0 : 1;
  const auto [first, second] = votes.pack();
  const bool spread = method_.schedule->wants_spread() && round.weight > 0;
  round.scalars = {first,
                   second,
                   loss_sum_,
                   loss_count_,
                   spread ? ops_.squared_distance(sent, buffers_.anchor) : 0.0,
                   steps_timed_ > 0 ? computed_s_ / steps_timed_ : 0.0,
                   waited_s_,
                   std::exchange(wait_term_, 0)};
  round.sent_scalars = round.scalars;
  loss_sum_ = loss_count_ = computed_s_ = steps_timed_ = waited_s_ = 0;
  move_from(buffers_.x, -1);
  mean_of(round).open(average_share(round, sent));
  if (method_.momentum == Momentum::average && !buffers_.inner.empty()) open_momentum(round);
  round.kind = RoundKind::average;
  round.phase = phase_;
}

// What is said of a model, which is left in its place.
Share Node::average_share(Round& round, Buffer sent) {
  const Fragment& fragment = fragments_[round.fragment];
  const Buffer part = fragment.of(sent);
  if (method_.averages_differences() && !round.exact) {
    ops_.combine(part, std::array{Term{1, part}, Term{-1, fragment.of(buffers_.anchor)}});
  }
  return {Channel::average,
          part,
          fragment.of(buffers_.model_residual),
          1,
          {round.scalars.data(), method_.average_scalars()},
          everyone(),
          round.weight,
          keys(Channel::average)};
}

// With d2 an average moves a node as mixing does.
void Node::move_from(Buffer model, float sign) {
  if (method_.correct != Correct::d2) return;
  ops_.combine(buffers_.diffusion_correction,
               std::array{Term{1, buffers_.diffusion_correction}, Term{sign, model}});
}

void Node::open_momentum(Round& round) {
  for (std::size_t k = 0; k < buffers_.inner.size() && storage_ != nullptr; ++k) {
    storage_->fetch(Role::state, k, buffers_.inner[k]);
  }
  const Buffer state = buffers_.all_inner();
  if (rejected_) ops_.fill(state, 0);
  if (!ops_.finite(state)) fail_not_finite("the optimizer's state is");
  round.momentum = engine_.mean({Channel::momentum, batch_.step, state, {}, everyone(), round.weight});
}

bool Node::close_average() {
  if (mean_of(round_).next()) {
    round_.phase = phase_;
    return false;
  }
  const bool merges = method_.recipe.merge > 0, copied = merges || footing_.regroups;
  const Buffer agreed = copied ? buffers_.arrived : buffers_.x;
  use_average(round_, agreed);
  gossip_.agree(agreed);
  mass_ = merged(method_.recipe, round_.mass_agreed, mass_);
  if (merges) merge(round_);
  if (copied && !merges)
    footing_.x.size > 0 ? ops_.copy(agreed, buffers_.x) : std::swap(buffers_.x, buffers_.arrived);
  move_from(buffers_.x, 1);
  round_.kind = RoundKind::none;
  return true;
}

// Leaves the new model in `agreed`.
void Node::use_average(Round& round, Buffer agreed) {
  settle_momentum(round);
  const Fragment& fragment = fragments_[round.fragment];
  const Buffer part = fragment.of(agreed);
  if (method_.averages_differences() && !round.exact) {
    ops_.combine(part, std::array{Term{1, fragment.of(buffers_.anchor)}, Term{1, part}});
  }
  if (round.fragment + 1 == fragments_.size()) ++averages_;
  ++rounds_with_all_;
  heard_ = Votes::unpack(round.scalars[0], round.scalars[1]);
  const Agreed news = agreed_of(round, agreed);
  // After a program's last update, outer momentum alone must not move its model.
  if (storage_ == nullptr || heard_.drained < engine_.size() || heard_.silent < engine_.size())
    apply_outer(fragment, part);
  observe_wait_share(round.scalars[7]);
  // A program whose data ran out does not know the rate that the others go by: then all keep their period.
  if (storage_ == nullptr || heard_.drained == 0) round_schedule_.learn(news);
}

Agreed Node::agreed_of(const Round& round, Buffer agreed) const {
  const double before = batch_.step > 0 ? method_.rate(batch_.step - 1, horizon_) : 0;
  std::array told = {round.scalars[2], round.scalars[3], std::nan(""), round.scalars[5] / engine_.size(),
                     round.scalars[6] / engine_.size()};
  if (method_.schedule->wants_spread()) {
    const double speakers = engine_.size() - heard_.silent;
    told[2] = round.scalars[4] / speakers - ops_.squared_distance(agreed, buffers_.anchor);
  }
  if (storage_ != nullptr && method_.schedule->adapts()) storage_->add_over_shards(told);
  const auto [losses, batches, spread, computed_s, waited_s] = told;
  Agreed news{batch_.step, losses / batches, spread, rate(), before};
  if (method_.schedule->wants_times()) {
    news.computed_s = computed_s;
    news.waited_s = waited_s;
  }
  return news;
}

// A program's rank that has run out of data has a stale model, so the schedule keeps its phase from then on.
void Node::observe_wait_share(double sum_of_terms) {
  if (!method_.schedule->wants_wait_share()) return;
  std::array sums = {sum_of_terms, static_cast<double>(engine_.size()),
                     storage_ != nullptr ? heard_.drained : 0};
  if (storage_ != nullptr) storage_->add_over_shards(sums);
  const auto [terms, ranks, drained] = sums;
  if (drained == 0) round_schedule_.observe(batch_.step, wait_share(terms, ranks));
}

void Node::apply_outer(const Fragment& fragment, Buffer agreed) {
  if (buffers_.anchor.size == 0) return;
  const Buffer anchor = fragment.of(buffers_.anchor);
  if (buffers_.heading.size > 0) ops_.copy(anchor, buffers_.heading);
  const bool on_gossip = method_.outer_on == OuterOn::gossip;  // then all begin anew from here
  for (const Buffer& buffer : buffers_.outer) {
    if (on_gossip) ops_.fill(buffer, 0);
  }
  if (on_gossip || !method_.outer->anchored()) {
    ops_.copy(agreed, anchor);
  } else if (averages_ % method_.recipe.outer_every == 0) {
    step_outer(fragment, agreed);
  }
  if (buffers_.heading.size > 0)
    ops_.combine(buffers_.heading, std::array{Term{1, anchor}, Term{-1, buffers_.heading}});
}

// Leaves the new model in `agreed`, too.
void Node::step_outer(const Fragment& fragment, Buffer agreed, Buffer sent) {
  const Buffer anchor = fragment.of(buffers_.anchor);
  for (std::size_t k = 0; k < outer_parts_.size(); ++k) outer_parts_[k] = fragment.of(buffers_.outer[k]);
  constexpr double least = 1e-3;  // of the highest rate so far: see open_gradients
  const double local = rate() > 0 ? std::max(rate(), least * highest_rate_) : 0;
  method_.outer->step(ops_, {anchor, agreed, outer_parts_, local, sent});
  if (!ops_.finite(anchor)) {
    fail("node {}: the parameters are not finite after `outer` at step {}; lower its rate", engine_.rank(),
         batch_.step);
  }
  ops_.copy(anchor, agreed);
}

// What arrives takes the place of the local value, but for a share of it.
void Node::merge(const Round& round) {
  const Fragment& fragment = fragments_[round.fragment];
  const Buffer part = fragment.of(buffers_.x);
  const auto kept = static_cast<float>(method_.recipe.merge);
  ops_.combine(part, std::array{Term{1 - kept, fragment.of(buffers_.arrived)}, Term{kept, part}});
}

void Node::settle_momentum(Round& round) {
  if (round.momentum.open()) round.momentum.finish();
  if (method_.momentum == Momentum::reset) {
    for (const Buffer& buffer : buffers_.inner) ops_.fill(buffer, 0);
    state_began_ = batch_.step + 1;
  }
  if (storage_ == nullptr || method_.momentum == Momentum::keep) return;
  for (std::size_t k = 0; k < buffers_.inner.size(); ++k) storage_->put(Role::state, k, buffers_.inner[k]);
}

// Rounds that are under way while steps go on, and what a checkpoint keeps of them.

// Sends a snapshot and goes on; the other snapshot may still be read by those who are behind.
void Node::depart() {
  const std::size_t slot = departures_++ % 2;
  flight_.snapshot = slot;
  flight_.collected = false;
  gossip_.wait_sent(slot);
  ops_.copy(buffers_.x, buffers_.snapshots[slot]);
  if (rounds_.opens == Opens::average) {
    ops_.copy(buffers_.x, buffers_.arrived);
    open_average(flight_, buffers_.arrived);
  } else {
    open_gossip(flight_, buffers_.snapshots[slot]);
  }
}

// Takes what the round in flight brings into the buffer `arrived`. Doing so early changes nothing.
void Node::collect() {
  if (flight_.collected) return;
  if (flight_.kind == RoundKind::gossip) {
    gossip_.mix(flight_, buffers_.snapshots[flight_.snapshot], buffers_.arrived);
  } else {
    means_[flight_.fragment].next();
  }
  flight_.collected = true;
}

// x = agreed + (x - snapshot), or the streams' merge.
void Node::arrive() {
  collect();
  if (flight_.kind == RoundKind::average) use_average(flight_, buffers_.arrived);
  if (flight_.kind == RoundKind::average && streams(method_.recipe)) {
    merge(flight_);
    mass_ = merged(method_.recipe, flight_.mass_agreed, mass_);
  } else {
    ops_.combine(buffers_.x, std::array{Term{1, buffers_.arrived}, Term{1, buffers_.x},
                                        Term{-1, buffers_.snapshots[flight_.snapshot]}});
    mass_ = flight_.mass_agreed + (mass_ - flight_.mass);
  }
  flight_.kind = RoundKind::none;
}

void Node::carry(Archive& archive) {
  // A program may save on one node alone, and must not need the others for that.
  if (flight_.open() && (archive.loading() || storage_ == nullptr)) collect();
  if (!archive.loading()) fetch();
  visit_buffers(method_, footing_, buffers_, [&](const std::string& name, Buffer& buffer) {
    if (!outlives_step(name)) return;
    const bool in_flight = name == "arrived" && flight_.open() && !flight_.collected;  // others write there
    tacit::carry(archive, ops_, name, in_flight ? buffers_.snapshots[flight_.snapshot] : buffer);
  });
  archive.scalar("mass", mass_);
  archive.scalar("averages", averages_);
  archive.scalar("dropped", dropped_);
  archive.scalar("state_began", state_began_);
  archive.scalar("loss_sum", loss_sum_);
  archive.scalar("loss_count", loss_count_);
  archive.scalar("owes_average", round_schedule_.flight().owes_average);
  archive.scalar("learnt", learnt_);
  archive.scalar("said_rate", said_rate_);
  archive.scalar("highest_rate", highest_rate_);
  if (method_.schedule->wants_times()) {
    archive.scalar("computed_s", computed_s_);
    archive.scalar("steps_timed", steps_timed_);
    archive.scalar("waited_s", waited_s_);
  }
  if (method_.schedule->wants_wait_share()) archive.scalar("wait_term", wait_term_);
  if (method_.schedule->watches_drift()) drift_.carry(archive);
  carry_flight(archive);
  round_schedule_.carry(archive);
  carry_coders(archive);
  if (archive.loading()) give_back();
}

void Node::adopt(Archive& archive, const Kept& kept) {
  visit_buffers(method_, footing_, buffers_, [&](const std::string& name, Buffer& buffer) {
    if (kept.takes(name)) tacit::carry(archive, ops_, name, buffer);
  });
  if (kept.inner) archive.scalar("state_began", state_began_);
  if (!kept.residual) return;
  archive.scalar("said_rate", said_rate_);
  archive.scalar("highest_rate", highest_rate_);
  Within gradients(archive, "gradients.");
  gradients_mean_.carry(gradients);
}

void Node::carry_coders(Archive& archive) {
  Within gossip(archive, "gossip.");
  gossip_.carry(gossip);
  Within gradients(archive, "gradients.");
  gradients_mean_.carry(gradients);
  for (std::size_t k = 0; k < means_.size(); ++k) {
    Within model(archive, fmt::format("model.{}.", k));
    means_[k].carry(model);
  }
}

void Node::carry_flight(Archive& archive) {
  bool sent = flight_.open() && !flight_.collected;
  auto scalars = sent && flight_.kind == RoundKind::average ? flight_.sent_scalars : flight_.scalars;
  if (flight_.kind == RoundKind::average) {
    // The vote that ended this run must not end the one that goes on from here.
    Votes votes = Votes::unpack(scalars[0], scalars[1]);
    votes.stop = 0;
    const auto [first, second] = votes.pack();
    scalars[0] = first;
    scalars[1] = second;
  }
  auto kind = static_cast<std::int64_t>(flight_.kind);
  auto slot = static_cast<std::int64_t>(flight_.snapshot);
  auto fragment = static_cast<std::int64_t>(flight_.fragment);
  auto departures = static_cast<std::int64_t>(departures_);
  archive.scalar("flight.kind", kind);
  archive.scalar("flight.snapshot", slot);
  archive.scalar("flight.fragment", fragment);
  archive.scalar("flight.departures", departures);
  archive.scalar("flight.due", round_schedule_.flight().due);
  if (!archive.loading() || archive.holds("flight.left", 1)) {
    archive.scalar("flight.left", round_schedule_.flight().left);
  } else {
    round_schedule_.flight().left = round_schedule_.flight().due - method_.recipe.lag;
  }
  archive.scalar("flight.mass", flight_.mass);
  archive.scalar("flight.mass_agreed", flight_.mass_agreed);
  archive.scalar("flight.weight", flight_.weight);
  archive.scalar("flight.sent", sent);
  for (std::size_t k = 0; k < method_.average_scalars(); ++k)
    archive.scalar(fmt::format("flight.rider.{}", k), scalars[k]);
  if (archive.loading()) {
    flight_.kind = static_cast<RoundKind>(kind);
    round_schedule_.flight().open = flight_.open();
    flight_.snapshot = static_cast<std::size_t>(slot);
    flight_.fragment = static_cast<std::size_t>(fragment);
    flight_.scalars = flight_.sent_scalars = scalars;
    flight_.collected = !sent;
    departures_ = static_cast<std::size_t>(departures);
  }
  if (sent) carry_sent(archive);
}

// What has left and has not come back leaves once more, from all nodes that load it.
void Node::carry_sent(Archive& archive) {
  if (flight_.kind == RoundKind::gossip && !archive.loading()) return;
  const long now = std::exchange(batch_.step, round_schedule_.flight().left);
  if (flight_.kind == RoundKind::gossip) {
    gossip_.open(flight_, batch_.step, buffers_.snapshots[flight_.snapshot]);
  } else {
    Within flight(archive, "flight.");
    CodedMean& mean = means_[flight_.fragment];
    archive.loading() ? mean.say_again(flight, average_share(flight_, buffers_.arrived))
                      : mean.keep_said(flight);
  }
  batch_.step = now;
}

}  // namespace tacit
