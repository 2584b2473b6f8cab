#include "planner/timing.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "simulator/communication_plan.h"

namespace tacit {
namespace {

constexpr int max_pairwise_members = 256;  // the cost of simulating a round is quadratic in its members

// A round in progress: its end time on each node, or the messages in flight to each node.
struct PendingRound {
  CommOp exchange;
  std::vector<double> ends_s;
  std::vector<std::vector<Arrival>> arrivals;
};

class ClockSimulator {
 public:
  ClockSimulator(const SimSettings& backend, const Graph& graph, int group_size)
      : backend_(backend),
        graph_(graph),
        group_size_(group_size),
        clocks_(static_cast<std::size_t>(backend.nodes)),
        computed_s_(clocks_.size()) {}

  void compute(long step) {
    for (std::size_t k = 0; k < clocks_.size(); ++k) {
      computed_s_[k] = backend_.compute.seconds(static_cast<int>(k), step);
      clocks_[k].now_s += computed_s_[k];
      total_.computed_s += computed_s_[k];
    }
  }

  void communicate(const StepOps& ops) {
    run_rounds(ops.gradients);
    for (NodeClock& clock : clocks_) run_codec(clock, ops.passes_s);
    if (ops.applies_delayed) complete_all(in_flight_);
    run_rounds(ops.models);
  }

  Timing result(long steps) const {
    Timing result = total_;
    result.steps = steps;
    const auto count = static_cast<double>(clocks_.size());
    result.computed_s /= count;
    result.codec_s /= count;
    result.comm_s /= count;
    result.waited_s /= count;
    for (const NodeClock& clock : clocks_) result.time_s = std::max(result.time_s, clock.now_s);
    return result;
  }

 private:
  void run_codec(NodeClock& clock, double seconds) {
    clock.now_s += seconds;
    total_.codec_s += seconds;
  }

  void run_rounds(const std::vector<CommOp>& exchanges) {
    for (const CommOp& exchange : exchanges) {
      if (exchange.after_previous) complete_all(pending_);
      open(exchange);
    }
    complete_all(pending_);
  }

  void open(const CommOp& exchange) {
    std::vector<PendingRound>& pending = exchange.is_delayed ? in_flight_ : pending_;
    if (spare_.empty()) spare_.emplace_back();
    pending.push_back(std::move(spare_.back()));
    spare_.pop_back();
    pending.back().exchange = exchange;
    for (NodeClock& clock : clocks_) run_codec(clock, exchange.codec.before_send_s);
    is_pairwise(exchange) ? start_pairwise(pending.back()) : start_collective(pending.back());
  }

  // Simulates a collective over consecutive ranks, which starts once all have arrived and their links are
  // free.
  void start_collective(PendingRound& round) {
    round.ends_s.resize(clocks_.size());
    const auto members = static_cast<std::size_t>(round.exchange.members);
    for (std::size_t first = 0; first < clocks_.size(); first += members) {
      double begin_s = 0;
      for (std::size_t k = first; k < first + members; ++k) {
        const NodeClock& clock = clocks_[k];
        const double arrival_s = clock.now_s - round.exchange.remaining_compute * computed_s_[k];
        begin_s = std::max({begin_s, arrival_s, clock.sends_until_s, clock.receives_until_s});
      }
      const double duration_s = collective_s(round.exchange, static_cast<int>(first)),
                   end_s = begin_s + duration_s;
      total_.comm_s += round.exchange.members * duration_s;
      for (std::size_t k = first; k < first + members; ++k) {
        clocks_[k].sends_until_s = clocks_[k].receives_until_s = round.ends_s[k] = end_s;
      }
    }
  }

  [[nodiscard]] double collective_s(const CommOp& exchange, int first) const {
    const Group group{first, 1, exchange.members};
    const double bytes = exchange.bytes + exchange.scalar_bytes;
    if (exchange.kind == CommOp::Kind::all_reduce) return backend_.network.all_reduce_s(group, bytes);
    const LinkModel& link = backend_.network.link(group);
    return exchange.members == 1 ? 0 : (exchange.members - 1) * link.busy_s(bytes) + link.latency_s;
  }

  // Returns whether messages must be simulated individually. On uniform links, an all-gather ends on all
  // nodes at once.
  [[nodiscard]] bool is_pairwise(const CommOp& exchange) const {
    const bool uneven = backend_.network.nodes_per_host > 1 && exchange.members <= max_pairwise_members;
    return exchange.kind == CommOp::Kind::gossip || (exchange.kind == CommOp::Kind::all_gather && uneven);
  }

  void start_pairwise(PendingRound& round) {
    round.arrivals.resize(clocks_.size());
    for (int rank = 0; rank < backend_.nodes; ++rank) send(round, rank);
  }

  void find_peers(const CommOp& exchange, int rank) {
    to_.clear();
    if (exchange.kind == CommOp::Kind::gossip) {
      graph_.at(exchange.round, rank / group_size_, peers_);
      for (const int peer : peers_.to) to_.push_back(peer * group_size_ + rank % group_size_);
      return;
    }
    const int first = rank / exchange.members * exchange.members;
    for (int peer = first; peer < first + exchange.members; ++peer) {
      if (peer != rank) to_.push_back(peer);
    }
  }

  // Each node sends to the next higher rank first, as in `sim`.
  void send(PendingRound& round, int rank) {
    const double bytes = round.exchange.bytes + round.exchange.scalar_bytes;
    find_peers(round.exchange, rank);
    const auto first_higher = std::upper_bound(to_.begin(), to_.end(), rank) - to_.begin();
    std::rotate(to_.begin(), to_.begin() + first_higher, to_.end());
    for (const int peer : to_) {
      const LinkModel& link = backend_.network.link(rank, peer);
      const double busy_s = link.busy_s(bytes);
      total_.comm_s += busy_s;
      const double departure_s = clocks_[static_cast<std::size_t>(rank)].send(busy_s);
      round.arrivals[static_cast<std::size_t>(peer)].push_back({departure_s + link.latency_s, busy_s});
    }
  }

  void complete_all(std::vector<PendingRound>& rounds) {
    for (PendingRound& round : rounds) {
      complete(round);
      spare_.push_back(std::move(round));
    }
    rounds.clear();
  }

  void complete(PendingRound& round) {
    for (std::size_t k = 0; k < clocks_.size(); ++k) {
      NodeClock& clock = clocks_[k];
      const double before_s = clock.now_s;
      double decode_s = round.exchange.codec.after_receive_s;
      if (is_pairwise(round.exchange)) {
        clock.receive(round.arrivals[k]);
        decode_s += static_cast<double>(round.arrivals[k].size()) * round.exchange.codec.per_neighbor_s;
        round.arrivals[k].clear();
      } else {
        clock.now_s = std::max(clock.now_s, round.ends_s[k]);
      }
      total_.waited_s += clock.now_s - before_s;
      run_codec(clock, decode_s);
    }
  }

  const SimSettings& backend_;
  const Graph& graph_;
  const int group_size_;
  std::vector<NodeClock> clocks_;
  std::vector<double> computed_s_;                         // in this step
  std::vector<PendingRound> pending_, in_flight_, spare_;  // `spare_` recycles allocations
  Neighbors peers_;
  std::vector<int> to_;  // destination ranks
  Timing total_;         // sums over nodes
};

constexpr double negligible_fraction = 0.1;  // differences below this fraction of a step need no explanation
constexpr double max_simulated_steps = 1e7;  // nodes times steps; later steps are assumed to be similar

// Returns how much longer than the mean the slowest node computed, in seconds per step.
double compute_imbalance_s(const RankStats& stats) {
  double sum = 0, slowest = 0;
  for (const RankStats::NodeCounters& node : stats.nodes) {
    sum += node.compute_s;
    slowest = std::max(slowest, node.compute_s);
  }
  const auto nodes = static_cast<double>(stats.nodes.size());
  return nodes == 0 ? 0 : (slowest - sum / nodes) * nodes / stats.num_steps();
}

std::string explain_difference(const TimeBreakdown& breakdown, const TaskRun& run, double imbalance_s) {
  const double excess_s = breakdown.waited_s - breakdown.predicted_s;
  if (std::abs(excess_s) < negligible_fraction * breakdown.step_s) return "";
  if (run.method.schedule->is_adaptive) return "the schedule changed its period during the run";
  if (run.info.simulated_time) return "";
  if (excess_s < 0) return "the network was faster than when it was measured";
  if (imbalance_s > excess_s / 2) return "some nodes compute longer, and the others wait for them";
  return "nodes were delayed intermittently, or the network was slower than when it was measured";
}

}  // namespace

Timing simulate_timing(const MethodConfig& method, const Layout& layout, const Cluster& cluster, long steps) {
  const int group_size = static_cast<int>(method.recipe.group_size);
  const auto graph = method.topology->build(cluster.backend.nodes / group_size);
  CommunicationPlan plan(method, layout,
                         {.horizon = cluster.horizon(steps),
                          .push_sum = graph->stochasticity() == Stochasticity::columns,
                          .overlaps_gradients = cluster.overlap_gradients,
                          .cluster = &cluster.backend});
  ClockSimulator nodes(cluster.backend, *graph, group_size);
  for (long step = 0; step < steps; ++step) {
    nodes.compute(step);
    const Timing so_far = nodes.result(step);
    nodes.communicate(plan.at(step, {so_far.computed_s, so_far.waited_s}));
  }
  nodes.communicate(plan.end());
  return nodes.result(steps);
}

Cluster one_machine_of(Cluster cluster) {
  cluster.backend.nodes = std::min(cluster.backend.nodes, cluster.backend.network.nodes_per_host);
  return cluster;
}

TimeBreakdown time_breakdown(const TaskRun& run, const Cluster& cluster, const Summary& summary,
                             const RankStats& stats) {
  // Count only the steps of this session, excluding the time spent on logging.
  TimeBreakdown result;
  result.step_s = stats.total_step_s / stats.num_steps();
  for (const RankStats::NodeCounters& node : stats.nodes) {
    result.computed_s += node.compute_s / stats.num_steps();
    result.mixed_s += node.mixing_s / stats.num_steps();
  }
  if (stats.nodes.empty()) {  // too many nodes for per-rank stats
    const auto steps = static_cast<double>(summary.last.step);
    result.computed_s = summary.last.compute_s / steps;
    result.mixed_s = summary.last.mixing_s / steps;
  }
  result.waited_s = std::max(0.0, result.step_s - result.computed_s - result.mixed_s);
  Cluster calibrated = cluster;
  const bool simulated = summary.info.simulated_time && !calibrated.backend.compute.measured;
  // The mixing time includes compression, which must not be charged again.
  if (!simulated) calibrated.backend.compute = {.step_s = result.computed_s + result.mixed_s};
  const long max_steps = std::max(1000L, static_cast<long>(max_simulated_steps / calibrated.backend.nodes));
  result.predicted_s =
      simulate_timing(run.method, run.task.layout(), calibrated, std::min(summary.last.step, max_steps))
          .exposed_s();
  result.reason = explain_difference(result, run, compute_imbalance_s(stats));
  return result;
}

std::string text_of(const TimeBreakdown& breakdown) {
  const auto& [step_s, computed_s, mixed_s, waited_s, predicted_s, reason] = breakdown;
  return fmt::format(
      "step time {:.3g} ms: {:.3g} computing, {:.3g} mixing, {:.3g} waiting ({:.3g} predicted){}{}",
      1e3 * step_s, 1e3 * computed_s, 1e3 * mixed_s, 1e3 * waited_s, 1e3 * predicted_s,
      reason.empty() ? "" : "; ", reason);
}

}  // namespace tacit
