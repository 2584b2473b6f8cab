#include "method/lookahead_round.h"

#include <tuple>

#include "kernels/send_pass.h"

namespace tacit {
namespace {

// The multiple of its residual that a node trains with, per unit of planned_reliance(). Its gradients then
// react to an update before that has been sent, so that the residual does not overshoot. More than this lets
// the models drift apart.
constexpr float residual_share = 0.15F;

// The residual becomes stale as the model moves. If updates are shorter than this fraction of the model, as
// in fine-tuning, it decays proportionally more slowly.
constexpr double full_decay_update = 1e-3;
constexpr long rounds_per_measurement = 16;

// Because of its share in the model, the residual can fade more slowly. That matters only if updates are
// long.
float residual_decay(double error_decay, double decay_speed, bool has_share) {
  constexpr double slowdown = 5;
  const double fraction = std::max(1 / slowdown, has_share ? 0 : decay_speed * decay_speed);
  return static_cast<float>(1 - decay_speed * (1 - error_decay) * fraction);
}

}  // namespace

LookaheadRound::LookaheadRound(NodeContext& node, AverageScalars& scalars)
    : node_(node), scalars_(scalars), rows_(node), all_reduce_(node, rows_) {}

void LookaheadRound::begin_message() {
  if (!std::exchange(has_begun_, true)) all_reduce_.begin(node_.rounds.message.bits, node_.rounds.slicing());
}

// The residual of sparse messages is large and old, so a node must not rely on it.
float LookaheadRound::planned_freshness() const {
  return 60 / static_cast<float>(all_reduce_.next_format().group_size);
}

float LookaheadRound::planned_reliance() const {
  return std::clamp(planned_freshness(), 1.0F, scalars_.scale().reliance());
}

// A node uses its own message as an estimate of each mean that has not arrived yet: one, or two if rounds are
// pipelined. Over a few steps, updates keep their direction, so it extrapolates, less so with a larger share
// of the residual. A long update is mostly the node's own noise.
float LookaheadRound::planned_lookahead() const {
  if (!is_delayed_) return 1;
  if (node_.rounds.slicing() == Slicing::pipelined) return 2;
  const DelayTiming& timing = node_.schedule.delay_timing();
  const auto steps = static_cast<float>(timing.due_step - timing.sent_step);
  return std::max(0.6F, (1 + 1 / planned_reliance()) / steps);
}

// An element waits in the residual for longer the larger its group is. That lag makes training oscillate, so
// a message anticipates some rounds of the current update. Short updates keep their direction for more
// rounds. The lead must not grow as the learning rate decays, or its noise would remain in the final model.
// SGD could diverge from any lead.
float LookaheadRound::planned_lead() const {
  if (!is_delayed_ || !node_.method.inner->normalizes_updates()) return 0;
  const auto group_size = static_cast<float>(all_reduce_.next_format().group_size);
  return 0.3F * std::min((std::sqrt(group_size) - 1) / speed(), group_size - 1);
}

void LookaheadRound::send(Buffer /*snapshot*/) {
  is_local_ = node_.rounds.due == SyncAction::exact;
  if (is_local_) return commit_update();
  const double begin_s = busy_s();
  is_delayed_ = node_.rounds.is_delayed;
  withholds_ = false;

  begin_message();
  float lookahead = planned_lookahead();
  const bool blocks = node_.rounds.message.bits > 0 && !node_.rounds.message.overlaps;
  const float decay = residual_decay(node_.method.global_codec->error_decay, decay_speed_, !blocks);
  const float factor = scalars_.scale().factor(planned_freshness() / speed());
  const float share = residual_share * planned_reliance();
  const UpdateScale::Update update = take_update({factor, decay, share, lookahead, factor * planned_lead()});
  // The last node to send may have received the previous round before its own messages had arrived.
  scalars_.cost.confirmed_s = std::max(scalars_.cost.confirmed_s, all_reduce_.confirmed_s());
  has_begun_ = has_mean_ = false;
  const CoalescingScope coalescing(node_.engine);  // the update's norm travels with its message
  if (!accepts(update)) all_reduce_.clear_message();
  if (node_.update_rejected || scalars_.next_weight() == 0) lookahead = 0;
  if (lookahead > 0 && measures_update()) measure_decay_speed(update.squared_norm);
  lookahead_ = lookahead;
  share_ = share;
  scalars_.open(update);
  all_reduce_.send(node_.batch.step, scalars_.values(), scalars_.weight());
  if (is_delayed_) all_reduce_.charge_own_message();
  const bool is_planned = node_.rounds.message.bits > 0;
  scalars_.cost = {.bytes = is_planned ? all_reduce_.message_bytes() : 0, .codec_s = busy_s() - begin_s};
}

// Adds the whole update to the anchor. The residual of earlier rounds with other sites is dropped, since it
// would be stale by the next one.
void LookaheadRound::commit_update() {
  is_delayed_ = false;
  double bits = joining_bits();
  node_.engine.reproduce("bits", {&bits, 1});
  if (std::isfinite(bits)) return commit_sparse_update(bits);
  const bool withheld = std::exchange(withholds_, false);
  const bool is_accepted = accepts(take_update({1, withheld ? 1.0F : 0.0F, 1, 0}));
  scalars_.open({});
  committed_s_ = node_.engine.now();
  if (!is_accepted || (scalars_.weight() == 0 && !withheld)) return;
  if (node_.config.is_external) {
    tacit_pass pass = make_pass(TACIT_PASS_COMMIT);
    pass.model_step = scalars_.next_model_step();
    return void(run_in_storage(pass));
  }
  ops::combine(node_.buffers.anchor,
               std::array{Term{1, node_.buffers.anchor}, Term{1, node_.buffers.model_residual}});
  node_.clear_residuals();
}

// Returns the bits per element that a joining site can follow in this round, or infinity if there is none.
double LookaheadRound::joining_bits() {
  constexpr double guessed_bytes_per_s = 1e6;
  const auto rate = node_.joining_bytes_per_s();
  if (!rate || node_.batch.out_of_data) return INFINITY;
  const auto elements = static_cast<double>(node_.layout.size());
  const double bytes_per_s = std::isinf(*rate) ? std::min(elements, guessed_bytes_per_s) : *rate;
  return 8 * bytes_per_s * (node_.engine.now() - committed_s_) / elements;
}

// Commits only a message of that size. The residual and the trained model keep the rest.
void LookaheadRound::commit_sparse_update(double bits) {
  const double now_s = node_.engine.now();
  const bool encodes = bits >= codec::sparse::min_bits;
  if (encodes) all_reduce_.begin(bits, Slicing::none);
  const bool is_accepted = accepts(take_update({1, withholds_ ? 1.0F : 0.0F, 1, encodes ? 1.0F : 0.0F}));
  scalars_.open({});
  withholds_ = is_accepted && (withholds_ || scalars_.weight() > 0);
  if (!is_accepted || scalars_.weight() == 0) return;
  tacit_pass pass =
      make_pass(TACIT_PASS_APPLY, {}, encodes ? all_reduce_.next_terms(1) : SparseAllReduce::Terms());
  pass.model_step = scalars_.next_model_step();
  pass.share = 1;
  run_in_storage(pass);
  if (encodes) committed_s_ = now_s;
}

UpdateScale::Update LookaheadRound::take_update(Weights weights) {
  using Terms = SparseAllReduce::Terms;
  UpdateScale::Sampler sampler(node_.layout.size(), node_.keys(Channel::average, node_.batch.step).shared);
  if (scalars_.next_weight() == 0) weights = {0, 1, 0, 0};
  tacit_pass pass =
      make_pass(TACIT_PASS_SEND, weights.lookahead > 0 ? all_reduce_.next_terms(weights.lookahead) : Terms(),
                has_mean_ ? all_reduce_.mean_terms() : Terms());
  std::tie(pass.factor, pass.decay, pass.share, pass.lead) =
      std::tie(weights.factor, weights.decay, weights.share, weights.lead);
  pass.matrices = rows_.matrices().data();
  pass.matrix_count = rows_.matrices().size();
  pass.sample_indices = sampler.indices().data();
  pass.sample_count = sampler.indices().size();
  pass.samples = sampler.values();
  const double squared_norm =
      node_.config.is_external ? run_in_storage(pass).squared_norm : run_on_parameters(pass);
  return {squared_norm, sampler.project()};
}

// Undoes an update that must not be sent.
bool LookaheadRound::accepts(const UpdateScale::Update& update) {
  if (node_.accepts_update({update.squared_norm, [this] { return anchor_squared_norm(); }})) return true;
  if (node_.config.is_external) {
    run_in_storage(make_pass(TACIT_PASS_RESET));
  } else {
    node_.parameters.assign(node_.buffers.anchor);
    node_.clear_residuals();
  }
  return false;
}

double LookaheadRound::anchor_squared_norm() {
  if (node_.config.is_external) return run_in_storage(make_pass(TACIT_PASS_MEASURE)).squared_norm;
  return ops::dot(node_.buffers.anchor, node_.buffers.anchor);
}

tacit_pass LookaheadRound::make_pass(tacit_pass_kind kind, SparseAllReduce::Terms own,
                                     SparseAllReduce::Terms mean) const {
  tacit_pass pass{};
  pass.kind = kind;
  pass.own = own.data();
  pass.own_count = own.size();
  pass.mean = mean.data();
  pass.mean_count = mean.size();
  pass.model_step = node_.model_step;
  return pass;
}

tacit_pass LookaheadRound::run_in_storage(tacit_pass pass) const {
  node_.storage->run_pass(pass);
  return pass;
}

// The first update may be at the start of a warm-up, and would then make the lead too long.
bool LookaheadRound::measures_update() const {
  if (peak_speed_ == 0 && !node_.method.inner->normalizes_updates()) return true;
  return (node_.average_count + 1) % rounds_per_measurement == 0;
}

void LookaheadRound::measure_decay_speed(double squared_update) {
  const double length = std::sqrt(squared_update),
               full = full_decay_update * std::sqrt(anchor_squared_norm());
  decay_speed_ = length < full ? length / full : 1;
  peak_speed_ = std::max(peak_speed_, decay_speed_);
}

// Describes the update since the last round. It may change `visit.x`.
Change LookaheadRound::change_of(const Parameters::Visit& visit) {
  const Buffer anchor = visit.chunk.of(node_.buffers.anchor);
  const auto lookahead = static_cast<float>(lookahead_);
  const float share = lookahead > 0 ? static_cast<float>(share_) : 0;
  if (!node_.parameters.has_16_bit_tensors()) {
    if (lookahead > 0) all_reduce_.add_sent(visit.chunk, -lookahead, visit.x);
    return {visit.x, anchor, share};
  }
  ops::combine(visit.scratch,
               std::array{Term{1, anchor}, Term{share, visit.chunk.of(node_.buffers.model_residual)}});
  if (lookahead > 0) all_reduce_.add_sent(visit.chunk, lookahead, visit.scratch);
  node_.parameters.round_as_stored(visit.chunk, visit.scratch);
  return {visit.x, visit.scratch, 0};
}

void LookaheadRound::keep_only_change(const Parameters::Visit& visit) {
  const auto [after, before, share] = change_of(visit);
  const Buffer residual = visit.chunk.of(node_.buffers.model_residual);
  ops::combine(visit.x, std::array{Term{1, after}, Term{-1, before}, Term{-share, residual}});
}

// Returns the squared norm of the update.
double LookaheadRound::run_on_parameters(const tacit_pass& pass) {
  rows_.measure();
  const auto encode_chunk = [&](const Parameters::Visit& visit) {
    const auto [x, base, share] = change_of(visit);
    const Buffer anchor = visit.chunk.of(node_.buffers.anchor),
                 residual = visit.chunk.of(node_.buffers.model_residual);
    return kernels::send_piece(
        pass, {visit.chunk.offset, x.size, x.data, anchor.data, residual.data, base.data, share, nullptr, 0});
  };
  if (is_local_)
    return node_.parameters.pass(node_.parameters.all(), Parameters::Access::update, encode_chunk);
  return node_.parameters.pass(all_reduce_.next_chunks(), Parameters::Access::update, encode_chunk);
}

bool LookaheadRound::receive() {
  if (is_local_) return true;
  const double begin_s = busy_s();
  const float slice_decay = residual_decay(node_.method.global_codec->error_decay, decay_speed_, false);
  const bool is_complete = all_reduce_.receive(slice_decay);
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
  has_mean_ = sends_next;
  if (!has_mean_ && !is_local_) {
    const double begin_s = busy_s();
    apply_mean();
    if (!is_delayed_) {
      node_.engine.charge_copy(
          codec::sparse::apply_cost.copied_bytes(static_cast<double>(node_.layout.size()), 0));
      scalars_.cost.codec_s += busy_s() - begin_s;
    }
    drop_lookahead();
    all_reduce_.release();
  }
  ++node_.average_count;
  scalars_.close(0);
}

void LookaheadRound::apply_mean() {
  if (node_.config.is_external) {
    tacit_pass pass = make_pass(TACIT_PASS_APPLY, {}, all_reduce_.mean_terms());
    pass.model_step = scalars_.next_model_step();
    return void(run_in_storage(pass));
  }
  const auto access = is_delayed_ ? Parameters::Access::update : Parameters::Access::write;
  node_.parameters.pass(node_.parameters.all(), access, [&](const Parameters::Visit& visit) {
    const Buffer x = visit.x, anchor = visit.chunk.of(node_.buffers.anchor);
    if (is_delayed_) keep_only_change(visit);
    all_reduce_.add_mean(visit.chunk, anchor);
    is_delayed_ ? ops::combine(x, std::array{Term{1, anchor}, Term{1, x}}) : ops::copy(anchor, x);
  });
}

// A pipelined round also carried the previous round's mean, for which the message is the best estimate.
void LookaheadRound::roll_back() {
  if (lookahead_ == 0) return;
  const float lost_rounds = all_reduce_.sent_slicing() == Slicing::pipelined ? 2 : 1;
  if (node_.config.is_external) {
    run_in_storage(make_pass(TACIT_PASS_APPLY, all_reduce_.sent_terms(lost_rounds)));
    return drop_lookahead();
  }
  node_.parameters.pass(
      node_.parameters.all(), Parameters::Access::update, [&](const Parameters::Visit& visit) {
        keep_only_change(visit);
        ops::combine(visit.x, std::array{Term{1, visit.chunk.of(node_.buffers.anchor)}, Term{1, visit.x}});
        all_reduce_.add_sent(visit.chunk, lost_rounds, visit.chunk.of(node_.buffers.model_residual));
      });
  drop_lookahead();
}

void LookaheadRound::discard() {
  drop_lookahead();
  all_reduce_.release();
  all_reduce_.clear_residual();
}

void LookaheadRound::serialize_local(Archive& archive) {
  archive.scalar("decay_speed", decay_speed_);
  archive.scalar("peak_speed", peak_speed_);
  if (!node_.config.is_external) return;
  archive.scalar("withholds", withholds_);
  // The membership may have changed because the source of a download has failed.
  if (node_.engine.size() > 1) node_.download.bytes_per_s = node_.download.shared_bytes_per_s;
  archive.scalar("joining_bytes_per_s", node_.download.bytes_per_s);
}

void LookaheadRound::serialize(Archive& archive) {
  serialize_local(archive);
  rows_.serialize(archive);
  all_reduce_.serialize(archive);
}

void LookaheadRound::serialize_round(Archive& archive, const InFlight& round) {
  archive.scalar("lookahead", lookahead_);
  archive.scalar("share", share_);
  is_delayed_ = true;
  if (!archive.loading()) return all_reduce_.save_round(archive, round.received);
  all_reduce_.load_message(archive);
  round.received ? all_reduce_.load_result(archive)
                 : all_reduce_.send(round.sent_step, scalars_.values(), scalars_.weight());
}

}  // namespace tacit
