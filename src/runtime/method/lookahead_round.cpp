#include "method/lookahead_round.h"

#include <tuple>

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
float LookaheadRound::planned_lookahead() const {
  const DelayTiming& timing = node_.schedule.delay_timing();
  if (node_.rounds.slicing() == Slicing::pipelined) return 2;
  return is_delayed_ ? 1 + 1 / static_cast<float>(timing.due_step - timing.sent_step) : 1;
}

void LookaheadRound::send(Buffer /*snapshot*/) {
  is_local_ = node_.rounds.due == SyncAction::exact;
  if (is_local_) return commit_update();
  const double begin_s = busy_s();
  // The last node to enter a blocking round leaves it before its own messages have arrived.
  if (!is_delayed_)
    scalars_.cost.confirmed_s = std::max(scalars_.cost.confirmed_s, all_reduce_.confirmed_s());
  is_delayed_ = node_.rounds.is_delayed;
  float lookahead = planned_lookahead();

  begin_message();
  const float decay =
      residual_decay(node_.method.global_codec->error_decay, decay_speed_, node_.rounds.message);
  const UpdateScale::Update update =
      take_update({scalars_.update_factor(), decay, residual_share, lookahead});
  has_begun_ = has_mean_ = false;
  if (!accepts(update)) all_reduce_.clear_message();
  if (node_.update_rejected || scalars_.next_weight() == 0) lookahead = 0;
  if (lookahead > 0 && (node_.average_count + 1) % rounds_per_measurement == 0)
    measure_decay_speed(update.squared_norm);
  lookahead_ = lookahead;
  scalars_.open(update);
  all_reduce_.send(node_.batch.step, scalars_.values(), scalars_.weight());
  if (is_delayed_) all_reduce_.charge_own_message();
  const bool is_planned = node_.rounds.message.bits > 0;
  scalars_.cost = {.bytes = is_planned ? all_reduce_.message_bytes() : 0, .codec_s = busy_s() - begin_s};
}

// Adds the whole update to the anchor. The residual is dropped, since it would be stale by the next real
// round.
void LookaheadRound::commit_update() {
  is_delayed_ = false;
  const bool is_accepted = accepts(take_update({1, 0, 1, 0}));
  scalars_.open({});
  if (!is_accepted || scalars_.weight() == 0) return;
  if (node_.config.is_external) {
    tacit_pass pass = make_pass(TACIT_PASS_COMMIT);
    pass.total_samples += scalars_.sample_count();
    return void(run_in_storage(pass));
  }
  ops::combine(node_.buffers.anchor,
               std::array{Term{1, node_.buffers.anchor}, Term{1, node_.buffers.model_residual}});
  node_.clear_residuals();
}

// A storage knows only in the pass whether its site has work to send.
UpdateScale::Update LookaheadRound::take_update(const Weights& weights) {
  UpdateScale::Sampler sampler(node_.layout.size(), node_.keys(Channel::average, node_.batch.step).shared);
  const bool has_work = scalars_.next_weight() > 0;
  if (!node_.config.is_external)
    return {encode_update(has_work ? weights : Weights{0, 1, 0, 0}, sampler), sampler.project()};
  const std::vector<std::size_t> indices = sampler.indices();
  tacit_pass pass = make_pass(TACIT_PASS_SEND);
  std::tie(pass.factor, pass.decay, pass.share) = std::tie(weights.factor, weights.decay, weights.share);
  pass.has_unsent_work = has_work ? 1 : 0;
  pass.sample_indices = indices.data();
  pass.sample_count = indices.size();
  pass.samples = sampler.values();
  pass =
      run_in_storage(pass, is_local_ ? SparseAllReduce::Terms() : all_reduce_.next_terms(weights.lookahead),
                     has_mean_ ? all_reduce_.mean_terms() : SparseAllReduce::Terms());
  node_.add_work({pass.work.steps, pass.work.samples, pass.work.lr_sum, pass.work.overhead_s});
  return {pass.squared_norm, sampler.project()};
}

// Undoes an update that must not be sent.
bool LookaheadRound::accepts(const UpdateScale::Update& update) {
  if (node_.accepts_update({update.squared_norm, [this] { return anchor_squared_norm(); }})) return true;
  if (!node_.config.is_external) node_.parameters.assign(node_.buffers.anchor);
  node_.clear_residuals();
  return false;
}

double LookaheadRound::anchor_squared_norm() {
  if (node_.config.is_external) return run_in_storage(make_pass(TACIT_PASS_MEASURE)).squared_norm;
  return ops::dot(node_.buffers.anchor, node_.buffers.anchor);
}

tacit_pass LookaheadRound::make_pass(tacit_pass_kind kind) const {
  tacit_pass pass{};
  pass.kind = kind;
  pass.total_samples = node_.total_samples;
  return pass;
}

tacit_pass LookaheadRound::run_in_storage(tacit_pass pass, const SparseAllReduce::Terms& own,
                                          const SparseAllReduce::Terms& mean) {
  const double begin_s = node_.engine.now();
  pass.own = own.data();
  pass.own_count = own.size();
  pass.mean = mean.data();
  pass.mean_count = mean.size();
  node_.storage->run_pass(pass);
  storage_s_ += node_.engine.now() - begin_s - pass.codec_s;
  return pass;
}

void LookaheadRound::measure_decay_speed(double squared_update) {
  const double length = std::sqrt(squared_update),
               full = full_decay_update * std::sqrt(anchor_squared_norm());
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
  ops::combine(visit.scratch,
               std::array{Term{1, anchor}, Term{share, visit.chunk.of(node_.buffers.model_residual)}});
  if (lookahead > 0) all_reduce_.add_sent(visit.index, lookahead, visit.scratch);
  node_.parameters.round_as_stored(visit.chunk, visit.scratch);
  return {visit.x, visit.scratch, 0};
}

void LookaheadRound::keep_only_change(const Parameters::Visit& visit) {
  const auto [after, before, share] = change_of(visit);
  const Buffer residual = visit.chunk.of(node_.buffers.model_residual);
  ops::combine(visit.x, std::array{Term{1, after}, Term{-1, before}, Term{-share, residual}});
}

// Adds the update to the residual and optionally encodes that. Replaces the model with the start of the next
// period, and returns the squared norm of the update.
double LookaheadRound::encode_update(const Weights& weights, UpdateScale::Sampler& sampler) {
  const auto encode_chunk = [&](const Parameters::Visit& visit) {
    const Buffer x = visit.x, anchor = visit.chunk.of(node_.buffers.anchor);
    const Buffer residual = visit.chunk.of(node_.buffers.model_residual);
    const double squared_norm =
        ops::accumulate_change(change_of(visit), residual, weights.factor, weights.decay);
    if (node_.method.rescales) sampler.read(visit.chunk.offset, x);
    if (weights.lookahead > 0) all_reduce_.encode(visit, residual);
    if (has_mean_) all_reduce_.add_mean(visit.index, anchor);
    ops::combine(x, std::array{Term{1, anchor}, Term{weights.share, residual}});
    if (weights.lookahead > 0) all_reduce_.add_next(visit.index, weights.lookahead, x);
    return squared_norm;
  };
  if (is_local_)
    return node_.parameters.pass(node_.parameters.all(), Parameters::Access::update, encode_chunk);
  return node_.parameters.pass(all_reduce_.next_chunks(), Parameters::Access::update, encode_chunk);
}

bool LookaheadRound::receive() {
  if (is_local_) return true;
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
  if (!has_mean_ && !is_local_) {
    apply_mean();
    drop_lookahead();
    all_reduce_.release();
  }
  ++node_.average_count;
  scalars_.close(0);
}

void LookaheadRound::apply_mean() {
  if (node_.config.is_external) {
    tacit_pass pass = make_pass(TACIT_PASS_APPLY);
    pass.total_samples += scalars_.sample_count();
    return void(run_in_storage(pass, {}, all_reduce_.mean_terms()));
  }
  const auto access = is_delayed_ ? Parameters::Access::update : Parameters::Access::write;
  node_.parameters.pass(all_reduce_.sent_chunks(), access, [&](const Parameters::Visit& visit) {
    const Buffer x = visit.x, anchor = visit.chunk.of(node_.buffers.anchor);
    if (is_delayed_) keep_only_change(visit);
    all_reduce_.add_mean(visit.index, anchor);
    is_delayed_ ? ops::combine(x, std::array{Term{1, anchor}, Term{1, x}}) : ops::copy(anchor, x);
  });
}

// A pipelined round also carried the previous round's mean, for which the message is the best estimate.
void LookaheadRound::roll_back() {
  if (lookahead_ == 0) return;
  const float lost_rounds = all_reduce_.sent_slicing() == Slicing::pipelined ? 2 : 1;
  if (node_.config.is_external) {
    run_in_storage(make_pass(TACIT_PASS_ROLL_BACK), all_reduce_.sent_terms(lost_rounds));
    return drop_lookahead();
  }
  node_.parameters.pass(
      all_reduce_.sent_chunks(), Parameters::Access::update, [&](const Parameters::Visit& visit) {
        keep_only_change(visit);
        ops::combine(visit.x, std::array{Term{1, visit.chunk.of(node_.buffers.anchor)}, Term{1, visit.x}});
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
  is_delayed_ = true;
  if (!archive.loading()) return all_reduce_.save_round(archive, round.received);
  all_reduce_.load_message(archive);
  round.received ? all_reduce_.load_result(archive)
                 : all_reduce_.send(round.sent_step, scalars_.values(), scalars_.weight());
}

}  // namespace tacit
