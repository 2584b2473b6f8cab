#include "simulator/communication_plan.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "algorithms/compression/sparse_codec.h"
#include "algorithms/schedule/round_planner.h"
#include "method/node_buffers.h"
#include "method/row_weights.h"

namespace tacit {
namespace {

// Returns the mean size of the first message that a round with a MessagePlan sends to each other node.
std::size_t planned_bytes(std::size_t elements, int nodes, const StepRounds& rounds) {
  if (rounds.slicing() != Slicing::none) elements /= static_cast<std::size_t>(nodes);
  const std::size_t bytes = codec::sparse::bytes_within(elements, rounds.message.bits);
  return rounds.slicing() == Slicing::pipelined ? sizeof(std::uint32_t) + 2 * bytes : bytes;
}

// The memory traffic of `auto` on a GPU per float32 parameter, as `scripts/bench gpu` counts it.
constexpr double gpu_step_bytes = 36;      // in every step with a shared model
constexpr double gpu_round_bytes = 20;     // more in a step with a round
constexpr double gpu_apply_bytes = 22;     // more if that round does not overlap
constexpr double host_message_copies = 2;  // the CPU stages and checks each message

constexpr double vote_bytes = 2 * sizeof(double);
constexpr long max_predicted_steps = 2000;  // covers typical fixed periods

// Returns the mean number of messages that a node sends in a gossip round.
double mean_out_degree(const Graph& graph, int nodes, long round) {
  Neighbors peers;
  double sent = 0;
  for (int node = 0; node < nodes; ++node) {
    graph.at(round, node, peers);
    sent += static_cast<double>(peers.to.size());
  }
  return sent / nodes;
}

void add_traffic(Footprint& cost, const CommOp& op, const Graph& graph, int group_count) {
  const double others = op.members - 1;
  double messages = others, bytes = others * op.bytes;
  if (op.kind == CommOp::Kind::all_reduce) {  // reduce-scatter, then all-gather
    messages = 2 * others;
    bytes = 2 * others / op.members * op.bytes;
  } else if (op.kind == CommOp::Kind::gossip) {
    messages = mean_out_degree(graph, group_count, op.round);
    bytes = messages * op.bytes;
  }
  cost.messages_per_step += messages;
  cost.bytes_per_step += bytes;
}

// Treats a gossip round like a global average, which is optimistic.
double step_ratio(const MethodConfig& method, const Layout& layout, int nodes, double period) {
  const auto ratio = [&](const CodecConfig& codec, double steps, long delay) {
    const double bits =
        8 * static_cast<double>(codec.message_bytes(layout)) / static_cast<double>(layout.size());
    return schedule::StepModel(nodes, steps, static_cast<double>(delay))
        .ratio(codec.element_type ? INFINITY : bits);
  };
  if (method.all_reduces_gradients()) return ratio(*method.gradients, 1, 0);
  if (method.gossips())
    return ratio(*method.codec, static_cast<double>(method.recipe.gossip_every), method.recipe.delay);
  return ratio(*method.global_codec, period, method.recipe.delay);
}

// Returns what LinkProbe would measure.
std::optional<LinkStats> probe_link(const SimSettings* cluster, const Layout& layout) {
  if (cluster == nullptr) return std::nullopt;
  constexpr double probe_bytes = 1 << 20;
  const LinkModel& link = cluster->network.link({0, 1, cluster->nodes});
  return LinkStats{.elements = static_cast<double>(layout.size()),
                   .latency_s = link.latency_s,
                   .s_per_byte = link.busy_s(probe_bytes) / probe_bytes,
                   .step_s = cluster->compute.step_s,
                   .overlaps = true};
}

}  // namespace

CommunicationPlan::CommunicationPlan(const MethodConfig& method, const Layout& layout,
                                     const CommunicationPlanSettings& settings)
    : method_(method),
      layout_(layout),
      settings_(settings),
      fragments_(split_layout(layout, method.recipe.fragments)),
      link_(probe_link(settings.cluster, layout)),
      model_bytes_(static_cast<double>(layout.size() * sizeof(float))),
      gradient_scalar_bytes_(static_cast<double>(method.gradient_scalars() * sizeof(double))),
      round_schedule_(method, settings.horizon) {
  if (link_ && settings.overlaps_gradients) link_->gradient_buckets = method.gradient_buckets(layout);
}

// Adds an all-reduce with a codec. Messages that cannot be summed are gathered, in two passes if sliced.
void CommunicationPlan::add_all_reduce(std::vector<CommOp>& operations, const CodecConfig& codec,
                                       const Layout& layout, CommOp prototype) const {
  const bool gathers = !codec.element_type && !codec.is_summable;
  if (gathers) prototype.scalar_bytes += sizeof(double);  // the weight
  const auto message_bytes = [&](const Layout& part) {    // LookaheadRound has its own chunks
    return static_cast<double>(codec.message_bytes(part));
  };
  if (uses_slices(codec, prototype.members, prototype.is_delayed)) {
    prototype.kind = CommOp::Kind::all_gather;
    prototype.bytes = 0;
    for (const Fragment& slice : split_layout(layout, prototype.members))
      prototype.bytes += message_bytes(slice.layout) / prototype.members;
    operations.push_back(prototype);
    prototype.scalar_bytes = 0;
    prototype.after_previous = true;
    operations.push_back(prototype);
    return;
  }
  prototype.kind = gathers ? CommOp::Kind::all_gather : CommOp::Kind::all_reduce;
  prototype.bytes = message_bytes(layout) / codec.num_passes;
  for (int pass = 0; pass < codec.num_passes; ++pass) {
    operations.push_back(prototype);
    prototype.scalar_bytes = 0;
    prototype.after_previous = true;
  }
}

double CommunicationPlan::gpu_s_per_byte() const {
  return settings_.cluster != nullptr && method_.looks_ahead ? settings_.cluster->compute.gpu_s_per_byte : 0;
}

double CommunicationPlan::seconds(const CodecCost& cost, double elements, double message_bytes) const {
  if (settings_.cluster == nullptr) return 0;
  return cost.copied_bytes(elements, message_bytes) * settings_.cluster->compute.copy_s_per_byte;
}

// Sets the times that CompressedAllReduce charges in the passes of one all-reduce.
void CommunicationPlan::set_codec_times(std::span<CommOp> passes, const CodecConfig& codec,
                                        double elements) const {
  for (CommOp& op : passes) {
    const bool gathers = op.kind == CommOp::Kind::all_gather;
    const bool is_first = &op == &passes.front(), is_last = &op == &passes.back();
    const int slices = gathers && passes.size() > 1 ? op.members : 1;
    const int encoded = is_first ? slices : 1, decoded = gathers ? op.members : is_last ? 1 : 0;
    const double decode_s = seconds(codec.decode_cost, elements / slices, op.bytes);
    op.codec = {.before_send_s = encoded * seconds(codec.encode_cost, elements / slices, op.bytes),
                .after_receive_s = decoded * decode_s};
  }
}

// Adds one all-reduce per gradient bucket, in the order of the backward pass.
void CommunicationPlan::add_buckets(const CodecConfig& codec) {
  const std::size_t parts = (layout_.size() + codec.bucket_elements - 1) / codec.bucket_elements;
  const double whole = static_cast<double>(codec.message_bytes(layout_)), count = static_cast<double>(parts);
  for (std::size_t k = 1; k <= parts; ++k) {
    CommOp part{.bytes = whole / count, .members = settings_.horizon.nodes};
    part.remaining_compute = schedule::backward_fraction * (1 - static_cast<double>(k) / count);
    if (k == parts) part.scalar_bytes = gradient_scalar_bytes_;
    set_codec_times({&part, 1}, codec, static_cast<double>(layout_.size()) / count);
    current_.gradients.push_back(part);
  }
}

void CommunicationPlan::add_gradients(SyncAction due) {
  const int nodes = settings_.horizon.nodes, group = static_cast<int>(method_.recipe.group_size);
  if (method_.all_reduces_gradients() || due == SyncAction::gradients) {
    const CodecConfig& codec = method_.gradient_codec(due);
    if (settings_.overlaps_gradients &&
        (method_.all_reduces_gradients() || method_.schedule->adapts_to_link) && codec.bucket_elements > 0)
      return add_buckets(codec);
    add_all_reduce(current_.gradients, codec, layout_,
                   {.scalar_bytes = gradient_scalar_bytes_, .members = nodes});
    set_codec_times(current_.gradients, codec, static_cast<double>(layout_.size()));
  } else if (group > 1) {
    add_all_reduce(current_.gradients, *method_.exact, layout_,
                   {.scalar_bytes = gradient_scalar_bytes_, .members = group});
  }
}

void CommunicationPlan::add_average(const StepRounds& rounds) {
  const int nodes = settings_.horizon.nodes;
  const CodecConfig& codec = rounds.due == SyncAction::exact ? *method_.exact : *method_.global_codec;
  add_all_reduce(current_.models, codec, fragments_[rounds.fragment].layout,
                 {.scalar_bytes = static_cast<double>(method_.average_scalars() * sizeof(double)),
                  .members = nodes,
                  .is_delayed = method_.recipe.delay > 0});
  const Slicing slicing = rounds.due == SyncAction::exact ? Slicing::none : rounds.slicing();
  if (rounds.message.bits > 0 && rounds.due != SyncAction::exact)
    current_.models.back().bytes = static_cast<double>(planned_bytes(layout_.size(), nodes, rounds));
  const bool looks_ahead = method_.looks_ahead && rounds.due != SyncAction::exact;
  if (CommOp& op = current_.models.back(); looks_ahead) {
    const double slice_bytes = slicing == Slicing::pipelined ? op.bytes / 2 : op.bytes;
    const std::size_t scalars =
        WeightDecay::scalar_count(method_, layout_) + RowWeights::scalar_count(method_, layout_, slice_bytes);
    op.scalar_bytes += static_cast<double>(sizeof(double) * scalars);
  }
  if (slicing == Slicing::two_passes) {
    current_.models.push_back({.kind = CommOp::Kind::all_gather,
                               .bytes = current_.models.back().bytes,
                               .members = nodes,
                               .after_previous = true});
  }
  const auto elements = static_cast<double>(fragments_[rounds.fragment].layout.size());
  if (slicing == Slicing::pipelined) {  // a message holds two slices
    CommOp& op = current_.models.back();
    const double encode_s = seconds(codec.encode_cost, elements / nodes, op.bytes / 2);
    const double decode_s = nodes * seconds(codec.decode_cost, elements / nodes, op.bytes / 2);
    op.codec = {(nodes + 1) * encode_s, 2 * decode_s};
  } else {
    set_codec_times(current_.models, codec, elements);
  }
  if (looks_ahead && gpu_s_per_byte() > 0) {
    const double host_s = host_message_copies * settings_.cluster->compute.copy_s_per_byte;
    for (CommOp& op : current_.models) op.codec = {0, nodes * op.bytes * host_s};
    current_.models.front().codec.before_send_s = gpu_round_bytes * elements * gpu_s_per_byte();
    if (!rounds.is_delayed)
      current_.models.back().codec.after_receive_s += gpu_apply_bytes * elements * gpu_s_per_byte();
  } else if (looks_ahead && !rounds.is_delayed) {
    current_.models.back().codec.after_receive_s += seconds(codec::sparse::apply_cost, elements, 0);
  }
  const int state_buffers =
      method_.optimizer_state == OptimizerStatePolicy::average ? method_.inner->num_buffers() : 0;
  if (state_buffers > 0) current_.models.push_back({.bytes = state_buffers * model_bytes_, .members = nodes});
}

void CommunicationPlan::add_gossip(long step) {
  CommOp op{.kind = CommOp::Kind::gossip,
            .bytes = static_cast<double>(method_.codec->message_bytes(layout_))};
  if (settings_.push_sum) op.scalar_bytes = sizeof(double);
  op.round = graph_round(method_.recipe, step);
  const auto elements = static_cast<double>(layout_.size());
  const double decode_s = seconds(method_.codec->decode_cost, elements, op.bytes);
  const int own_decodes = method_.gossip_mode() == GossipMode::choco ? 2 : 1;
  op.codec = {.before_send_s = seconds(method_.codec->encode_cost, elements, op.bytes),
              .after_receive_s = own_decodes * decode_s,
              .per_neighbor_s = decode_s};
  current_.models.push_back(op);
  if (method_.correction != Correction::tracking) return;
  op.bytes = model_bytes_;
  op.scalar_bytes = 0;
  op.codec = {};
  current_.models.push_back(op);
}

// Computes the times that AveragingRound::send() would report.
void CommunicationPlan::read_clocks(const Clocks& clocks, long step) {
  const double computed_s = clocks.computed_s - last_average_clocks_.computed_s;
  reported_ = {computed_s / static_cast<double>(step - std::exchange(last_average_step_, step)),
               clocks.waited_s - last_average_clocks_.waited_s};
  last_average_clocks_ = clocks;
}

// Returns what AveragingRound would measure for the average that was just added.
RoundTimes CommunicationPlan::round_times() const {
  const CommOp& op = current_.models.front();
  if (!link_ || op.kind != CommOp::Kind::all_gather) return {};
  const LinkStats& link = *link_;
  const double transfer_s =
      link.latency_s + (op.members - 1) * (op.bytes + op.scalar_bytes) * link.s_per_byte;
  const double codec_s = op.codec.before_send_s + op.codec.after_receive_s;
  return {op.bytes, transfer_s, transfer_s, link.step_s, codec_s, link.overlaps};
}

// Updates schedules that depend on the learning rate or on timing.
void CommunicationPlan::update_schedule(long step) {
  const ScheduleConfig& schedule = *method_.schedule;
  if (schedule.is_adaptive && !schedule.wants_times && !schedule.adapts_to_link) return;
  const Horizon& horizon = settings_.horizon;
  const double previous_lr = step > 0 ? method_.lr(step - 1, horizon) : 0;
  round_schedule_.on_average({step, std::nan(""), std::nan(""), method_.lr(step, horizon), previous_lr,
                              reported_.computed_s, reported_.waited_s, 0, reported_times_});
}

const StepOps& CommunicationPlan::at(long step, const Clocks& clocks) {
  current_.gradients.clear();
  current_.models.clear();
  if (link_ && round_schedule_.state().wants_probe()) round_schedule_.on_probe(step, *link_);
  const StepRounds rounds = round_schedule_.at(step);
  add_gradients(rounds.due);
  const bool has_shared_model = rounds.due != SyncAction::gradients;
  current_.passes_s =
      has_shared_model ? gpu_step_bytes * static_cast<double>(layout_.size()) * gpu_s_per_byte() : 0;
  current_.applies_delayed = rounds.applies_delayed;
  if (rounds.applies_delayed && last_round_averaged_) update_schedule(step);
  if (rounds.starts == RoundType::average) {
    read_clocks(clocks, step);
    add_average(rounds);
    reported_times_ = std::exchange(last_times_, round_times());
    round_schedule_.on_shared_model_updated();
  }
  if (rounds.starts == RoundType::gossip) add_gossip(step);
  if (rounds.starts != RoundType::none) last_round_averaged_ = rounds.starts == RoundType::average;
  if (rounds.starts == RoundType::average && !rounds.is_delayed) update_schedule(step);
  for (CommOp& op : current_.models) op.is_delayed = rounds.is_delayed;
  const bool votes_now = method_.has_global_rounds()
                             ? method_.schedule->wants_drift && rounds.starts != RoundType::average
                             : (step + 1) % method_.recipe.stop_check_every == 0;
  if (votes_now) current_.models.push_back({.scalar_bytes = vote_bytes, .members = settings_.horizon.nodes});
  return current_;
}

const StepOps& CommunicationPlan::end() {
  current_ = {};
  // As in Node::finish(), the last steps must reach the shared model.
  if (method_.looks_ahead && !round_schedule_.shared_model_is_stale() &&
      last_average_step_ + 1 < settings_.horizon.steps)
    round_schedule_.delay_timing().average_pending = true;
  const StepRounds rounds = round_schedule_.end();
  current_.applies_delayed = rounds.applies_delayed;
  if (rounds.starts == RoundType::average) add_average(rounds);
  for (CommOp& op : current_.models) op.is_delayed = false;
  return current_;
}

Footprint footprint(const MethodConfig& method, const Layout& layout, const Horizon& horizon,
                    const Cluster* cluster) {
  const int group_count = horizon.nodes / static_cast<int>(method.recipe.group_size);
  const auto graph = method.topology->build(group_count);
  const bool push_sum = graph->stochasticity() == Stochasticity::columns;
  Footprint result;
  for (const auto& [name, size] : buffer_sizes(method, {.push_sum = push_sum}, layout)) {
    result.buffers.emplace_back(name, size * sizeof(float));
    result.bytes += result.buffers.back().second;
  }
  result.period = RoundSchedule(method, horizon).period();

  CommunicationPlan plan(method, layout,
                         {.horizon = horizon,
                          .push_sum = push_sum,
                          .overlaps_gradients = cluster != nullptr && cluster->overlap_gradients &&
                                                method.schedule->adapts_to_link,
                          .cluster = cluster != nullptr ? &cluster->backend : nullptr});
  const long steps = std::clamp(horizon.steps, 1L, max_predicted_steps);
  double averages = 0;  // of the gradient or of the whole model
  for (long step = 0; step < steps; ++step) {
    const StepOps& operations = plan.at(step);
    if (!operations.gradients.empty() && operations.gradients[0].members == horizon.nodes) ++averages;
    const auto& models = operations.models;
    result.averaged_fraction +=
        !models.empty() && models[0].kind != CommOp::Kind::gossip && models[0].bytes > 0 ? 1 : 0;
    for (const auto* kind : {&operations.gradients, &operations.models}) {
      for (const CommOp& op : *kind) {
        if (op.bytes > 0) add_traffic(result, op, *graph, group_count);
      }
    }
  }
  result.messages_per_step /= static_cast<double>(steps);
  result.bytes_per_step /= static_cast<double>(steps);
  result.averaged_fraction /= static_cast<double>(steps * method.recipe.fragments);
  averages += result.averaged_fraction * static_cast<double>(steps);
  if (!method.schedule->adapts_to_link) {
    result.step_ratio =
        step_ratio(method, layout, group_count, static_cast<double>(steps) / std::max(1.0, averages));
    return result;
  }
  result.step_ratio = plan.schedule().forecast().steps;
  result.period = plan.schedule().period();
  result.message = plan.schedule().message_plan();
  if (const double bits = result.message->bits; bits > 0)
    result.message_bytes = static_cast<double>(codec::sparse::bytes_within(layout.size(), bits));
  return result;
}

}  // namespace tacit
