#include "forecast/timing.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "forecast/survey_file.h"
#include "method/timetable.h"
#include "method/wait_share.h"

namespace tacit {
namespace {

constexpr int most_spoken_to = 256;  // a round costs the square of this to simulate

// A round in progress: its end time on each node, or the messages in flight to each node.
struct Opened {
  Meeting meeting;
  std::vector<double> ends_s;
  std::vector<std::vector<Arrival>> arrivals;
};

class Nodes {
 public:
  Nodes(const SimSettings& world, const Graph& graph, int groups)
      : world_(world),
        graph_(graph),
        groups_(groups),
        clocks_(static_cast<std::size_t>(world.nodes)),
        computed_s_(clocks_.size()),
        waited_s_(clocks_.size()) {}

  void compute(long step) {
    for (std::size_t k = 0; k < clocks_.size(); ++k) {
      computed_s_[k] = world_.compute.seconds(static_cast<int>(k), step);
      waited_s_[k] = 0;
      clocks_[k].now_s += computed_s_[k];
      total_.computed_s += computed_s_[k];
    }
  }

  void open(const Meeting& meeting) {
    std::vector<Opened>& where = meeting.in_flight ? flying_ : opened_;
    if (spare_.empty()) spare_.emplace_back();
    where.push_back(std::move(spare_.back()));
    spare_.pop_back();
    where.back().meeting = meeting;
    speaks(meeting) ? speak(where.back()) : meet(where.back());
  }

  void close() { hear_all(opened_); }
  void land() { hear_all(flying_); }

  // Returns what the ranks of a real run would estimate for this step.
  [[nodiscard]] double measured_wait_share() const {
    double sum = 0;
    for (std::size_t k = 0; k < clocks_.size(); ++k) sum += wait_share_term(waited_s_[k], computed_s_[k]);
    return wait_share(sum, world_.nodes);
  }

  Timing result(long steps) const {
    Timing result = total_;
    result.steps = steps;
    const auto count = static_cast<double>(clocks_.size());
    result.computed_s /= count;
    result.talked_s /= count;
    result.waited_s /= count;
    for (const NodeClock& clock : clocks_) result.time_s = std::max(result.time_s, clock.now_s);
    return result;
  }

 private:
  // Simulates a collective over consecutive ranks, which starts once all have arrived and their links are
  // free.
  void meet(Opened& round) {
    round.ends_s.resize(clocks_.size());
    const auto members = static_cast<std::size_t>(round.meeting.members);
    for (std::size_t first = 0; first < clocks_.size(); first += members) {
      double begin_s = 0;
      for (std::size_t k = first; k < first + members; ++k) {
        const NodeClock& clock = clocks_[k];
        const double there_s = clock.now_s - round.meeting.ahead * computed_s_[k];
        begin_s = std::max({begin_s, there_s, clock.sends_until_s, clock.receives_until_s});
      }
      const double long_s = lasts_s(round.meeting, static_cast<int>(first)), end_s = begin_s + long_s;
      total_.talked_s += round.meeting.members * long_s;
      for (std::size_t k = first; k < first + members; ++k) {
        clocks_[k].sends_until_s = clocks_[k].receives_until_s = round.ends_s[k] = end_s;
      }
    }
  }

  [[nodiscard]] double lasts_s(const Meeting& meeting, int first) const {
    const Group group{first, 1, meeting.members};
    const double bytes = meeting.bytes + meeting.beside;
    if (meeting.way == Meeting::Way::mean) return world_.network.all_reduce_s(group, bytes);
    const Link& wire = world_.network.wire(group);
    return meeting.members == 1 ? 0 : (meeting.members - 1) * wire.busy_s(bytes) + wire.latency_s;
  }

  // Returns whether messages must be simulated individually. On uniform links, an all-gather ends on all
  // nodes at once.
  [[nodiscard]] bool speaks(const Meeting& meeting) const {
    const bool uneven = world_.network.host > 1 && meeting.members <= most_spoken_to;
    return meeting.way == Meeting::Way::gossip || (meeting.way == Meeting::Way::gather && uneven);
  }

  void speak(Opened& round) {
    round.arrivals.resize(clocks_.size());
    for (int me = 0; me < world_.nodes; ++me) {
      find_peers(round.meeting, me);
      send(round, me);
    }
  }

  void find_peers(const Meeting& meeting, int me) {
    to_.clear();
    if (meeting.way == Meeting::Way::gossip) {
      graph_.at(meeting.round, me / groups_, peers_);
      for (const int peer : peers_.to) to_.push_back(peer * groups_ + me % groups_);
      return;
    }
    const int first = me / meeting.members * meeting.members;
    for (int peer = first; peer < first + meeting.members; ++peer) {
      if (peer != me) to_.push_back(peer);
    }
  }

  // Each node sends to the next higher rank first, as in `sim`.
  void send(Opened& round, int me) {
    const double bytes = round.meeting.bytes + round.meeting.beside;
    const auto behind = std::upper_bound(to_.begin(), to_.end(), me) - to_.begin();
    std::rotate(to_.begin(), to_.begin() + behind, to_.end());
    for (const int peer : to_) {
      const Link& wire = world_.network.wire(me, peer);
      const double busy_s = wire.busy_s(bytes);
      total_.talked_s += busy_s;
      const double left_s = clocks_[static_cast<std::size_t>(me)].send(busy_s);
      round.arrivals[static_cast<std::size_t>(peer)].push_back({left_s + wire.latency_s, busy_s});
    }
  }

  void hear_all(std::vector<Opened>& rounds) {
    for (Opened& round : rounds) {
      hear(round);
      spare_.push_back(std::move(round));
    }
    rounds.clear();
  }

  void hear(Opened& round) {
    for (std::size_t k = 0; k < clocks_.size(); ++k) {
      NodeClock& clock = clocks_[k];
      const double before_s = clock.now_s;
      if (speaks(round.meeting)) {
        clock.receive(round.arrivals[k]);
        round.arrivals[k].clear();
      } else {
        clock.now_s = std::max(clock.now_s, round.ends_s[k]);
      }
      waited_s_[k] += clock.now_s - before_s;
      total_.waited_s += clock.now_s - before_s;
    }
  }

  const SimSettings& world_;
  const Graph& graph_;
  const int groups_;
  std::vector<NodeClock> clocks_;
  std::vector<double> computed_s_, waited_s_;    // in this step
  std::vector<Opened> opened_, flying_, spare_;  // `spare_` recycles allocations
  Neighbours peers_;
  std::vector<int> to_;  // destination ranks
  Timing total_;         // sums over nodes
};

void play(const std::vector<Meeting>& meetings, Nodes& nodes) {
  for (const Meeting& meeting : meetings) {
    if (meeting.follows) nodes.close();
    nodes.open(meeting);
  }
  nodes.close();
}

void play(const Meetings& meetings, Nodes& nodes) {
  play(meetings.gradients, nodes);
  if (meetings.lands) nodes.land();
  play(meetings.models, nodes);
}

constexpr double close = 0.1;                 // differences below this fraction of a step need no explanation
constexpr double most_simulated_steps = 1e7;  // nodes times steps; later steps are assumed to be similar

// Returns nullopt if the network is too slow to measure at least two sizes in time.
std::optional<Cluster> measured(World& world) {
  SurveySettings glance;
  glance.smallest = 1 << 12;
  glance.largest = 1 << 18;
  glance.iterations = 3;
  glance.seconds = 0.3;
  glance.topologies = {"none"};
  glance.edges = false;
  const Survey found = survey(world, glance);
  if (world.first() != 0 || found.operations.front().sizes.size() < 2) return std::nullopt;
  Cluster cluster;
  cluster.world.nodes = world.nodes();
  cluster.world.network = fabric_of(found);
  return cluster;
}

// Returns how much longer than the mean the slowest node computed, in seconds per step.
double unevenness(const Spent& spent) {
  double sum = 0, most = 0;
  for (const Spent::Node& node : spent.nodes) {
    sum += node.computed_s;
    most = std::max(most, node.computed_s);
  }
  const auto nodes = static_cast<double>(spent.nodes.size());
  return nodes == 0 ? 0 : (most - sum / nodes) * nodes / spent.steps_taken();
}

std::string why(const TimeBreakdown& breakdown, const Run& run, double uneven_s) {
  const double more_s = breakdown.waited_s - breakdown.foretold_s;
  if (std::abs(more_s) < close * breakdown.step_s) return "";
  if (run.method.schedule->adapts()) return "the schedule changed its period during the run";
  if (run.info.modelled_time) return "";
  if (more_s < 0) return "the network was faster than when it was measured";
  if (uneven_s > more_s / 2) return "some nodes compute longer, and the others wait for them";
  return "nodes were delayed intermittently, or the network was slower than when it was measured";
}

}  // namespace

Timing simulate_timing(const Method& method, const Layout& layout, const Cluster& cluster, long steps) {
  const int groups = static_cast<int>(method.recipe.groups);
  const auto graph = method.topology->on(cluster.world.nodes / groups);
  Timetable timetable(
      method, layout,
      {{steps, 0, cluster.world.nodes}, graph->stochasticity() == Stochasticity::columns, cluster.early});
  Nodes nodes(cluster.world, *graph, groups);
  for (long step = 0; step < steps; ++step) {
    const double share = method.schedule->wants_wait_share() ? nodes.measured_wait_share() : 0;
    nodes.compute(step);
    const Timing so_far = nodes.result(step);
    play(timetable.at(step, {so_far.computed_s, so_far.waited_s, share}), nodes);
  }
  play(timetable.end(), nodes);
  return nodes.result(steps);
}

std::optional<Cluster> look_at_cluster(const Workload& workload) {
  if (workload.nodes < 2) return std::nullopt;
  if (workload.world->simulated()) {
    Args args(workload.world_name);
    return Cluster{sim_settings(args)};
  }
  std::optional<Cluster> cluster = measured(*workload.world);
  if (cluster) cluster->early = workload.world_name.name == "tcp" && workload.task->tells_gradients();
  return cluster;
}

TimeBreakdown break_down(const Run& run, const Cluster& cluster, const Summary& summary, const Spent& spent) {
  // Count only the steps of this session, excluding the time spent on logging.
  TimeBreakdown result;
  result.step_s = spent.steps_s / spent.steps_taken();
  for (const Spent::Node& node : spent.nodes) {
    result.computed_s += node.computed_s / spent.steps_taken();
    result.mixed_s += node.mixed_s / spent.steps_taken();
  }
  if (spent.nodes.empty()) {  // too many nodes for per-rank stats
    const auto steps = static_cast<double>(summary.last.step);
    result.computed_s = summary.last.computed_s / steps;
    result.mixed_s = summary.last.mixed_s / steps;
  }
  result.waited_s = std::max(0.0, result.step_s - result.computed_s - result.mixed_s);
  Cluster there = cluster;
  const bool modelled = summary.info.modelled_time && !there.world.compute.measured;
  if (!modelled) there.world.compute = {.step_s = result.computed_s + result.mixed_s};
  const long most = std::max(1000L, static_cast<long>(most_simulated_steps / there.world.nodes));
  result.foretold_s =
      simulate_timing(run.method, run.task.layout(), there, std::min(summary.last.step, most)).exposed_s();
  result.why = why(result, run, unevenness(spent));
  return result;
}

std::string text_of(const TimeBreakdown& breakdown) {
  const auto& [step_s, computed_s, mixed_s, waited_s, foretold_s, why] = breakdown;
  return fmt::format(
      "step time {:.3g} ms: {:.3g} computing, {:.3g} mixing, {:.3g} waiting ({:.3g} predicted){}{}",
      1e3 * step_s, 1e3 * computed_s, 1e3 * mixed_s, 1e3 * waited_s, 1e3 * foretold_s,
      why.empty() ? "" : "; ", why);
}

}  // namespace tacit
