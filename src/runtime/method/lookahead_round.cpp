#include "method/lookahead_round.h"

#include "backends/backend.h"
#include "kernels/float16.h"
#include "kernels/send_pass.h"

namespace tacit {

LookaheadRound::LookaheadRound(NodeContext& node, AverageScalars& scalars)
    : node_(node), scalars_(scalars), samples_(node.layout.size()), rows_(node), all_reduce_(node, rows_) {}

void LookaheadRound::begin_message() {
  if (!std::exchange(has_begun_, true)) all_reduce_.begin(node_.rounds.message.bits, node_.rounds.slicing());
}

double LookaheadRound::length_ratio() const {
  return scalars_.scale().length_ratio(samples_.persistence(), node_.engine.size(),
                                       all_reduce_.effective_nodes());
}

// `lead` extrapolates the update, to make up for the time that an element waits in the residual. It is zero
// for dense messages, in which no element waits.
//
// A node's drift and message predict the mean that is in flight only as far as the nodes' updates agree. The
// rest is its own noise, as is most of a long period's message. But if the updates stay correlated for
// longer than momentum explains (`steadiness`), the drift comes from the node's data, so more of it is kept.
LookaheadRound::Coefficients LookaheadRound::planned_coefficients() const {
  constexpr double max_kept_drift = 0.5;
  constexpr double steady_persistence = 1.1;
  constexpr double max_lead_steps = 9;  // for a momentum of 0.9; more is less stable, and no better
  const int nodes = node_.engine.size();
  const UpdateScale& scale = scalars_.scale();
  const DelayTiming& timing = node_.schedule.delay_timing();
  const auto steps = static_cast<double>(is_delayed_ ? timing.due_step - timing.sent_step
                                                     : std::max(1L, node_.schedule.period()));
  const double mean_wait = static_cast<double>(all_reduce_.next_format().group_size - 1) / 2;
  const double max_lead = std::min(mean_wait, max_lead_steps) / steps;
  Coefficients coefficients{.factor = scale.factor(length_ratio()),
                            .decay = static_cast<float>(node_.method.global_codec->error_decay),
                            .lead = static_cast<float>(std::min(samples_.committed_updates(), max_lead)),
                            .lookahead = 0};
  if (!is_delayed_) return coefficients;

  const double steadiness = std::clamp((samples_.persistence() - 1) / (steady_persistence - 1), 0.0, 1.0);
  const double keep = std::clamp(scale.correlation(nodes), steadiness * max_kept_drift, max_kept_drift);
  const double diversity = steadiness + (1 - steadiness) * scale.diversity(nodes);
  const double rounds_in_flight = node_.rounds.slicing() == Slicing::pipelined ? 2 : 1;
  const double lookahead = rounds_in_flight / std::sqrt(steps * std::sqrt(diversity));
  coefficients.keep = static_cast<float>(keep);
  coefficients.share = static_cast<float>((1 - keep) * all_reduce_.own_share());
  coefficients.lookahead = static_cast<float>((1 - keep) * lookahead);
  return coefficients;
}

void LookaheadRound::send(Buffer /*snapshot*/) {
  ends_synchronous_training_ = node_.rounds.due == SyncAction::exact;
  if (ends_synchronous_training_) return end_synchronous_training();
  const double begin_s = busy_s();
  is_delayed_ = node_.rounds.is_delayed;

  begin_message();
  const UpdateScale::Update update = take_update(planned_coefficients());
  // The last node to send may have received the previous round before its own messages had arrived.
  scalars_.cost.confirmed_s = std::max(scalars_.cost.confirmed_s, all_reduce_.confirmed_s());
  has_begun_ = false;
  has_deferred_mean_ = false;
  is_sent_ = false;                                // the pass has applied the previous round
  const CoalescingScope coalescing(node_.engine);  // the update's norm travels with its message
  if (!check_or_discard(update)) all_reduce_.clear_message();
  is_sent_ = true;
  scalars_.open(update);
  all_reduce_.send(node_.batch.step, scalars_.values(), scalars_.weight());
  const bool is_planned = node_.rounds.message.bits > 0;
  scalars_.cost = {.bytes = is_planned ? all_reduce_.message_bytes() : 0, .codec_s = busy_s() - begin_s};
}

// Ends synchronous training, during which the shared model was not updated. The change spans all of that
// training, so it must not be rejected like an update. The storage then averages the finite models.
void LookaheadRound::end_synchronous_training() {
  is_delayed_ = false;
  tacit_pass take = make_pass(TACIT_PASS_SEND);
  take.factor = 1;
  run_in_storage(take);
  scalars_.open({});
  run_in_storage(make_pass(TACIT_PASS_COMMIT));
}

UpdateScale::Update LookaheadRound::take_update(Coefficients coefficients) {
  using Terms = SparseAllReduce::Terms;
  if (scalars_.next_weight() == 0) {
    coefficients = {.factor = 0};
    node_.weight_decay.clear();
    all_reduce_.clear_message();
  }
  tacit_pass pass = make_pass(
      TACIT_PASS_SEND, coefficients.lookahead ? all_reduce_.next_terms(*coefficients.lookahead) : Terms(),
      has_deferred_mean_ ? all_reduce_.mean_terms() : Terms());
  set_weight_decays(pass, has_deferred_mean_);
  pass.factor = coefficients.factor;
  pass.decay = coefficients.decay;
  pass.lead = coefficients.lead;
  pass.share = coefficients.share;
  pass.keep = coefficients.keep;
  const std::span matrices = rows_.matrices(all_reduce_.own_share());
  pass.matrices = matrices.data();
  pass.matrix_count = matrices.size();
  samples_.request(pass);
  const double squared_norm =
      node_.config.state_in_storage ? run_in_storage(pass).squared_norm : run_on_parameters(pass);
  samples_.observe(squared_norm);
  const Key key = node_.keys(Channel::average, node_.batch.step).shared;
  return {squared_norm, UpdateScale::project(samples_.latest(), key)};
}

// Returns whether the update may be sent. Only an unusual update waits for the other nodes' norms, so it is
// also discarded if a membership change interrupts that wait.
bool LookaheadRound::check_or_discard(const UpdateScale::Update& update) {
  try {
    if (node_.accepts_update({update.squared_norm, [this] { return shared_model_squared_norm(); }}))
      return true;
  } catch (const MembershipChanged&) {
    discard_update();
    throw;
  }
  discard_update();
  return false;
}

// Returns the node to the shared model, and clears its residual.
void LookaheadRound::discard_update() {
  if (node_.config.state_in_storage) {
    run_in_storage(make_pass(TACIT_PASS_RESET));
  } else {
    node_.parameters.assign(node_.buffers.shared_model);
    node_.clear_residuals();
    clear_drift();
  }
  samples_.clear();
}

double LookaheadRound::shared_model_squared_norm() {
  if (node_.config.state_in_storage) return run_in_storage(make_pass(TACIT_PASS_MEASURE)).squared_norm;
  return ops::dot(node_.buffers.shared_model, node_.buffers.shared_model);
}

tacit_pass LookaheadRound::make_pass(tacit_pass_kind kind, SparseAllReduce::Terms own,
                                     SparseAllReduce::Terms mean) const {
  tacit_pass pass{};
  pass.kind = kind;
  pass.own = own.data();
  pass.own_count = own.size();
  pass.mean = mean.data();
  pass.mean_count = mean.size();
  return pass;
}

void LookaheadRound::set_weight_decays(tacit_pass& pass, bool applies_mean) const {
  const std::span ranges = node_.weight_decay.ranges(applies_mean);
  pass.weight_decays = ranges.data();
  pass.weight_decay_count = ranges.size();
}

tacit_pass LookaheadRound::run_in_storage(tacit_pass pass) {
  if (pass.mean_count > 0) pass.mean_norm = all_reduce_.estimate_mean_norm();
  all_reduce_.offer_residual(pass);
  node_.storage->run_pass(pass);
  queued_s_ += pass.queued_s;
  return pass;
}

unsigned short* LookaheadRound::drift_of(Chunk chunk) const {
  return reinterpret_cast<unsigned short*>(node_.buffers.drift.data) + chunk.offset;
}

void LookaheadRound::clear_drift() const {
  std::ranges::fill(std::as_writable_bytes(node_.buffers.drift.span()), std::byte{});
}

// Computes the model that the last pass has written, before any rounding to 16 bits.
void LookaheadRound::load_start(Chunk chunk, Buffer start) const {
  kernels::unpack(DType::bf16, reinterpret_cast<std::byte*>(drift_of(chunk)), start.size, start.data);
  ops::combine(start, std::array{Term{1, chunk.of(node_.buffers.shared_model)}, Term{1, start}});
}

void LookaheadRound::keep_only_change(const Parameters::Visit& visit) const {
  load_start(visit.chunk, visit.scratch);
  if (node_.parameters.has_16_bit_tensors()) node_.parameters.round_as_stored(visit.chunk, visit.scratch);
  ops::combine(visit.x, std::array{Term{1, visit.x}, Term{-1, visit.scratch}});
}

// Returns the squared norm of the update.
double LookaheadRound::run_on_parameters(const tacit_pass& pass) {
  rows_.measure();
  const auto encode_chunk = [&](const Parameters::Visit& visit) {
    const Chunk chunk = visit.chunk;
    if (node_.parameters.has_16_bit_tensors()) {  // their rounding error is not a change
      keep_only_change(visit);
      load_start(chunk, visit.scratch);
      ops::combine(visit.x, std::array{Term{1, visit.x}, Term{1, visit.scratch}});
    }
    return kernels::send_piece(
        pass, {chunk.offset, chunk.size, visit.x.data, chunk.of(node_.buffers.shared_model).data,
               chunk.of(node_.buffers.model_residual).data, drift_of(chunk)});
  };
  return node_.parameters.pass(all_reduce_.next_chunks(), Parameters::Access::update, encode_chunk);
}

bool LookaheadRound::receive() {
  if (ends_synchronous_training_) return true;
  const double begin_s = busy_s();
  const bool is_complete = all_reduce_.receive();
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
  has_deferred_mean_ = sends_next;
  if (!has_deferred_mean_ && !ends_synchronous_training_) {
    const double begin_s = busy_s();
    apply_mean();
    if (!is_delayed_) {
      node_.engine.charge_copy(
          codec::sparse::apply_cost.copied_bytes(static_cast<double>(node_.layout.size()), 0));
      scalars_.cost.codec_s += busy_s() - begin_s;
    }
    is_sent_ = false;
    all_reduce_.release();
  }
  ++node_.average_count;
  scalars_.close(scalars_.mean_squared_norm());
}

void LookaheadRound::apply_mean() {
  tacit_pass pass = make_pass(TACIT_PASS_APPLY, {}, all_reduce_.mean_terms());
  set_weight_decays(pass, true);
  if (node_.config.state_in_storage) {
    run_in_storage(pass);
    return;
  }
  const auto access = is_delayed_ ? Parameters::Access::update : Parameters::Access::write;
  node_.parameters.pass(node_.parameters.all(), access, [&](const Parameters::Visit& visit) {
    const Buffer x = visit.x, shared_model = visit.chunk.of(node_.buffers.shared_model);
    if (is_delayed_) keep_only_change(visit);
    kernels::update_shared(pass, visit.chunk.offset, shared_model);
    is_delayed_ ? ops::combine(x, std::array{Term{1, shared_model}, Term{1, x}}) : ops::copy(shared_model, x);
  });
  if (is_delayed_) clear_drift();
}

// A pipelined round also carried the previous round's mean, for which the message is the best estimate. The
// round's weight decay is lost.
void LookaheadRound::roll_back() {
  if (!is_sent_) return;
  is_sent_ = false;
  const float lost_rounds = all_reduce_.sent_slicing() == Slicing::pipelined ? 2 : 1;
  if (node_.config.state_in_storage) {
    run_in_storage(make_pass(TACIT_PASS_APPLY, all_reduce_.sent_terms(lost_rounds)));
    return;
  }
  node_.parameters.pass(
      node_.parameters.all(), Parameters::Access::update, [&](const Parameters::Visit& visit) {
        keep_only_change(visit);
        ops::combine(visit.x,
                     std::array{Term{1, visit.chunk.of(node_.buffers.shared_model)}, Term{1, visit.x}});
        all_reduce_.add_sent(visit.chunk, lost_rounds, visit.chunk.of(node_.buffers.model_residual));
      });
  clear_drift();
}

void LookaheadRound::discard() {
  is_sent_ = false;
  clear_drift();
  all_reduce_.release();
  all_reduce_.clear_residual();
}

void LookaheadRound::serialize_local(Archive& archive) {
  samples_.serialize_persistence(archive);
}

void LookaheadRound::serialize(Archive& archive) {
  serialize_local(archive);
  samples_.serialize(archive);
  rows_.serialize(archive);
  all_reduce_.serialize(archive);
}

void LookaheadRound::serialize_round(Archive& archive, const InFlight& round) {
  is_sent_ = true;
  is_delayed_ = true;
  node_.weight_decay.serialize_round(archive);
  if (!archive.loading()) return all_reduce_.save_round(archive, round.received);
  all_reduce_.load_message(archive);
  round.received ? all_reduce_.load_result(archive)
                 : all_reduce_.send(round.sent_step, scalars_.values(), scalars_.weight());
}

}  // namespace tacit
