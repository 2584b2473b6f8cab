#include "method/lookahead_round.h"

namespace tacit {
namespace {

// The multiple of its residual that a node trains with. Its gradients then react to an update before that has
// been sent, so that the residual does not overshoot. More than this lets the models drift apart.
constexpr float residual_share = 0.15F;

// The residual becomes stale as the model moves. If updates are shorter than this fraction of the model, as
// in fine-tuning, it decays proportionally more slowly.
constexpr double full_decay_update = 1e-3;
constexpr long rounds_per_measurement = 16;  // the first update, at the start of a warm-up, is not typical

// Because of its share in the model, the residual can fade more slowly. Blocking rounds remove the share at
// once.
float residual_decay(double error_decay, double decay_speed, const MessagePlan& plan) {
  constexpr double slowdown = 5;
  const bool blocks = plan.bits > 0 && !plan.overlaps;
  return static_cast<float>(1 - decay_speed * (1 - error_decay) / (blocks ? 1 : slowdown));
}

}  // namespace

LookaheadRound::LookaheadRound(NodeContext& node, AverageScalars& scalars)
    : node_(node), scalars_(scalars), all_reduce_(node) {}

void LookaheadRound::begin_message() {
  if (!std::exchange(has_begun_, true)) all_reduce_.begin(node_.rounds.message.bits, node_.rounds.slicing());
}

// A node uses its own message as an estimate of each mean that has not arrived yet: one, or two if rounds are
// pipelined. The extra 1/steps compensates for the updates that the other nodes hold back.
void LookaheadRound::send(Buffer /*snapshot*/) {
  const double begin_s = busy_s();
  const DelayTiming& timing = node_.schedule.delay_timing();
  // The last node to enter a blocking round leaves it before its own messages have arrived.
  if (!is_delayed_)
    scalars_.cost.confirmed_s = std::max(scalars_.cost.confirmed_s, all_reduce_.confirmed_s());
  is_delayed_ = node_.rounds.is_delayed;
  float lookahead = 1;
  if (is_delayed_) lookahead += 1 / static_cast<float>(timing.due_step - timing.sent_step);
  if (node_.rounds.slicing() == Slicing::pipelined) lookahead = 2;
  if (scalars_.next_weight() == 0) lookahead = 0;

  begin_message();
  const bool encodes_later = node_.rounds.message.background && is_delayed_ &&
                             node_.rounds.slicing() == Slicing::none && node_.parameters.is_in_place();
  const UpdateScale::Update update = encode_update(lookahead, !encodes_later);
  has_begun_ = has_mean_ = false;
  if (!node_.accepts_update(update.squared_norm, node_.buffers.anchor)) {
    node_.parameters.assign(node_.buffers.anchor);
    node_.ops.fill(node_.buffers.model_residual, 0);
    all_reduce_.clear_message();
    lookahead = 0;
  }
  if (lookahead > 0 && (node_.average_count + 1) % rounds_per_measurement == 0)
    measure_decay_speed(update.squared_norm);
  // Before it is encoded, the message is part of the residual.
  lookahead_ = encodes_later ? std::min(lookahead, residual_share) : lookahead;
  missing_lookahead_ = lookahead - lookahead_;
  scalars_.open(update);
  if (missing_lookahead_ > 0) {
    all_reduce_.send_later(node_.batch.step, scalars_.values(), scalars_.weight(),
                           node_.buffers.model_residual);
    if (node_.storage == nullptr) all_reduce_.flush();  // another node on this thread may wait for it
  } else {
    all_reduce_.send(node_.batch.step, scalars_.values(), scalars_.weight());
  }
  if (is_delayed_) all_reduce_.charge_own_message();
  const bool is_planned = node_.rounds.message.bits > 0;
  scalars_.cost = {.bytes = is_planned ? all_reduce_.message_bytes() : 0, .codec_s = busy_s() - begin_s};
}

void LookaheadRound::advance() {
  const double begin_s = busy_s();
  all_reduce_.flush();
  if (missing_lookahead_ == 0) return;
  const auto missing = static_cast<float>(missing_lookahead_);
  node_.parameters.pass(
      all_reduce_.sent_chunks(), Parameters::Access::update,
      [&](const Parameters::Visit& visit) { all_reduce_.add_sent(visit.index, missing, visit.x); });
  lookahead_ += std::exchange(missing_lookahead_, 0);
  scalars_.cost.codec_s += busy_s() - begin_s;
}

void LookaheadRound::measure_decay_speed(double squared_update) {
  const Buffer anchor = node_.buffers.anchor;
  const double length = std::sqrt(squared_update),
               full = full_decay_update * std::sqrt(node_.ops.dot(anchor, anchor));
  decay_speed_ = length < full ? length / full : 1;
}

// Describes the update since the last round. It may change `visit.x`.
Change LookaheadRound::change_of(const Parameters::Visit& visit) {
  const Buffer anchor = visit.chunk.of(node_.buffers.anchor);
  const auto lookahead = static_cast<float>(lookahead_);
  const float share = lookahead > 0 ? residual_share : 0;
  if (!node_.parameters.has_16_bit_tensors()) {
    if (lookahead > 0) all_reduce_.add_sent(visit.index, -lookahead, visit.x);
    return {visit.x, anchor, share};
  }
  node_.ops.combine(visit.scratch,
                    std::array{Term{1, anchor}, Term{share, visit.chunk.of(node_.buffers.model_residual)}});
  if (lookahead > 0) all_reduce_.add_sent(visit.index, lookahead, visit.scratch);
  node_.parameters.round_as_stored(visit.chunk, visit.scratch);
  return {visit.x, visit.scratch, 0};
}

void LookaheadRound::keep_only_change(const Parameters::Visit& visit) {
  const auto [after, before, share] = change_of(visit);
  const Buffer residual = visit.chunk.of(node_.buffers.model_residual);
  node_.ops.combine(visit.x, std::array{Term{1, after}, Term{-1, before}, Term{-share, residual}});
}

// Adds the update to the residual and optionally encodes that, unless `lookahead` is 0. Replaces the model
// with the start of the next period.
UpdateScale::Update LookaheadRound::encode_update(float lookahead, bool encodes) {
  const Ops& ops = node_.ops;
  const bool sends = lookahead > 0;
  const float factor = scalars_.update_factor();
  const float decay =
      residual_decay(node_.method.global_codec->error_decay, decay_speed_, node_.rounds.message);
  UpdateScale::Sampler sampler(node_.layout.size(), node_.keys(Channel::average, node_.batch.step).shared);
  const auto encode_chunk = [&](const Parameters::Visit& visit) {
    const Buffer x = visit.x, anchor = visit.chunk.of(node_.buffers.anchor);
    const Buffer residual = visit.chunk.of(node_.buffers.model_residual);
    const double squared_norm =
        ops.accumulate_change(change_of(visit), residual, sends ? factor : 0, sends ? decay : 1);
    if (node_.method.rescales) sampler.read(ops, visit.chunk.offset, x);
    if (sends && encodes) all_reduce_.encode(visit, residual);
    if (has_mean_) all_reduce_.add_mean(visit.index, anchor);
    ops.combine(x, std::array{Term{1, anchor}, Term{sends ? residual_share : 0, residual}});
    if (sends && encodes) all_reduce_.add_next(visit.index, lookahead, x);
    return squared_norm;
  };
  const double squared_norm =
      node_.parameters.pass(all_reduce_.next_chunks(), Parameters::Access::update, encode_chunk);
  return {squared_norm, sampler.project()};
}

bool LookaheadRound::receive() {
  const double begin_s = busy_s();
  const bool is_complete = all_reduce_.receive([this] { return scalars_.mean_factor(); });
  scalars_.cost.codec_s += busy_s() - begin_s;
  scalars_.cost.received_s = all_reduce_.received_s();
  scalars_.cost.confirmed_s = all_reduce_.confirmed_s();
  return is_complete;
}

void LookaheadRound::apply() {
  const StepRounds& rounds = node_.rounds;
  const bool sends_next =
      is_delayed_ && rounds.starts == RoundType::average && rounds.due != SyncAction::exact;
  if (sends_next) begin_message();  // may fail, so it precedes all changes
  has_mean_ = sends_next && all_reduce_.next_chunks().data() == all_reduce_.sent_chunks().data();
  if (!has_mean_) apply_mean();
  ++node_.average_count;
  scalars_.close(0);
}

void LookaheadRound::apply_mean() {
  const auto access = is_delayed_ ? Parameters::Access::update : Parameters::Access::write;
  node_.parameters.pass(all_reduce_.sent_chunks(), access, [&](const Parameters::Visit& visit) {
    const Buffer x = visit.x, anchor = visit.chunk.of(node_.buffers.anchor);
    if (is_delayed_) keep_only_change(visit);
    all_reduce_.add_mean(visit.index, anchor);
    is_delayed_ ? node_.ops.combine(x, std::array{Term{1, anchor}, Term{1, x}}) : node_.ops.copy(anchor, x);
  });
  drop_lookahead();
  all_reduce_.release();
}

// A pipelined round also carried the previous round's mean, for which the message is the best estimate.
void LookaheadRound::roll_back() {
  wait_for_encoder();
  if (lookahead_ == 0) return;
  const float lost_rounds = all_reduce_.sent_slicing() == Slicing::pipelined ? 2 : 1;
  node_.parameters.pass(
      all_reduce_.sent_chunks(), Parameters::Access::update, [&](const Parameters::Visit& visit) {
        keep_only_change(visit);
        node_.ops.combine(visit.x,
                          std::array{Term{1, visit.chunk.of(node_.buffers.anchor)}, Term{1, visit.x}});
        all_reduce_.add_sent(visit.index, lost_rounds, visit.chunk.of(node_.buffers.model_residual));
      });
  drop_lookahead();
}

void LookaheadRound::discard() {
  drop_lookahead();
  all_reduce_.release();
  all_reduce_.clear_residual();
}

void LookaheadRound::serialize(Archive& archive) {
  serialize_local(archive);
  all_reduce_.serialize(archive);
}

void LookaheadRound::serialize_round(Archive& archive, const InFlight& round) {
  archive.scalar("lookahead", lookahead_);
  archive.scalar("missing_lookahead", missing_lookahead_);
  is_delayed_ = true;
  if (!archive.loading()) return all_reduce_.save_round(archive, round.received);
  all_reduce_.load_message(archive);
  round.received ? all_reduce_.load_result(archive)
                 : all_reduce_.send(round.sent_step, scalars_.values(), scalars_.weight());
}

}  // namespace tacit
