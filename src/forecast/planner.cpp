#include "forecast/planner.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/error.h"

namespace tacit {
namespace {

constexpr double least_speed = 0.01, most_speed = 400;  // Gbit/s
constexpr int speeds_a_decade = 10;
constexpr std::size_t stride = 6;                         // between speeds that are looked at first
constexpr long fewest_played = 96;                        // steps: some periods of most schedules
constexpr double for_the_table = 1e7, for_a_speed = 2e5;  // nodes times steps of a timing

constexpr double least_bucket = 0.1;  // MB: in less nobody cuts gradients
constexpr double most_steps = 4;      // times those of parallel SGD: nobody waits longer

constexpr double gbit_of(double s_per_byte) {
  return 8e-9 / s_per_byte;
}

void slow_down(Link& link, double factor) {
  link.s_per_byte *= factor;
  for (TransferTime& time : link.transfer_times) time.busy_s *= factor;
}

// Whole gradients of all, each number as it is or in half the bytes.
bool learns_as_parallel(const Method& method) {
  return method.shares_gradients() && method.gradients->element_type() && !method.gossips() &&
         !method.schedule->averages();
}

Cluster with_early_gradients(Cluster cluster) {
  cluster.early = true;
  return cluster;
}

std::string why_parallel(const Planner& planner, std::span<const Estimate> estimates) {
  Speeds slower;  // networks on which something pays
  for (const Estimate& one : estimates) {
    const double to = one.pays ? one.pays->to : 0;
    if (to < speed_of(planner.situation().cluster)) slower.to = std::max(slower.to, to);
  }
  if (slower.none()) return "nothing that was looked at is faster here by a twentieth";
  return fmt::format("nothing pays here; something does {}", slower.text());
}

std::string why(const Planner& planner, const Estimate& best, double faster) {
  const Estimate& parallel = planner.parallel();
  return fmt::format(
      "{:.2g} times as fast to the same loss as parallel SGD, which waits for the network in {:.0f} % of its "
      "time; it pays {}",
      faster, 100 * parallel.exposed_s / parallel.step_s, best.pays ? best.pays->text() : "here");
}

// A recipe of the library with some keys changed.
struct Candidate {
  std::string name, flags;
  Recipe recipe;
};

Candidate changed(const char* name, std::initializer_list<std::pair<std::string_view, std::string>> keys) {
  Candidate one{name, "", load_recipe(name)};
  for (const auto& [key, value] : keys) {
    set(one.recipe, key, value);
    std::string flag(key);
    std::replace(flag.begin(), flag.end(), '_', '-');
    const char* quote = value.find('(') == std::string::npos ? "" : "'";
    one.flags += fmt::format("{}--{} {}{}{}", one.flags.empty() ? "" : " ", flag, quote, value, quote);
  }
  return one;
}

// From those that talk most to those that talk least: neighbours between averages, or averages in flight;
// groups where hosts have several nodes.
std::vector<Candidate> candidates(int host) {
  std::vector<Candidate> all = {
      changed("local", {{"schedule", "every(2)"}, {"delay", "2"}, {"global_codec", "bf16"}})};
  for (const char* period : {"every(4)", "every(16)", "every(64)"}) {
    all.push_back(changed("gossip-pga", {{"schedule", period}}));
    if (host > 1)
      all.push_back(changed("gossip-pga", {{"schedule", period}, {"group_size", std::to_string(host)}}));
    all.push_back(changed("local", {{"schedule", period}, {"delay", "3"}, {"global_codec", "bf16"}}));
  }
  return all;
}

}  // namespace

const std::vector<double>& speeds() {
  static const std::vector<double> all = [] {
    std::vector<double> values;
    for (double at = least_speed; at < most_speed; at *= std::pow(10, 1.0 / speeds_a_decade))
      values.push_back(at);
    values.push_back(most_speed);
    return values;
  }();
  return all;
}

double speed_of(const Cluster& cluster) {
  return gbit_of(cluster.world.network.between.s_per_byte);
}

Cluster at_speed(const Cluster& cluster, double gbit_per_s) {
  Cluster other = cluster;
  const double factor = speed_of(cluster) / gbit_per_s;
  slow_down(other.world.network.between, factor);
  if (other.world.network.averages) slow_down(*other.world.network.averages, factor);
  return other;
}

Planner::Planner(Situation situation) : situation_(std::move(situation)) {
  const double megabytes = 2e-6 * static_cast<double>(situation_.layout.size());
  for (const double part : {0.0, 4.0, 16.0, 64.0}) {
    const std::string gradients =
        fmt::format("bf16(bucket={:.3g})", part > 0 ? std::max(least_bucket, megabytes / part) : 0);
    tuned_.push_back(make_method(recipe_with({{"gradients", gradients}})));
  }
  for (const double speed : speeds())
    parallel_steps_.push_back(parallel_s(at_speed(situation_.cluster, speed)));
  const Cluster early = with_early_gradients(situation_.cluster);
  const auto best = std::min_element(tuned_.begin(), tuned_.end(), [&](const Method& a, const Method& b) {
    return step_s(a, early) < step_s(b, early);
  });
  parallel_ = price("parallel SGD, tuned", *best, early);
  parallel_.flags = fmt::format("--gradients '{}'", print(best->recipe.gradients));
  parallel_.steps = MoreSteps{};
}

long Planner::affordable(const Cluster& cluster, double nodes_times_steps) const {
  const auto steps = static_cast<long>(nodes_times_steps / cluster.world.nodes);
  return std::min(situation_.steps, std::max(steps, fewest_played));
}

double Planner::step_s(const Method& method, const Cluster& cluster) const {
  return simulate_timing(method, situation_.layout, cluster, affordable(cluster, for_a_speed)).step_s();
}

double Planner::parallel_s(const Cluster& cluster) const {
  const Cluster early = with_early_gradients(cluster);
  double least = std::numeric_limits<double>::infinity();
  const long steps = std::min(fewest_played, situation_.steps);  // of which all are alike
  for (const Method& method : tuned_) {
    least = std::min(least, simulate_timing(method, situation_.layout, early, steps).step_s());
  }
  return least;
}

Estimate Planner::price(const std::string& name, const Method& method, const Cluster& cluster) const {
  const int nodes = cluster.world.nodes;
  const Timing timing =
      simulate_timing(method, situation_.layout, cluster, affordable(cluster, for_the_table));
  Estimate estimate;
  estimate.name = name;
  estimate.sent = footprint(method, situation_.layout, nodes, {situation_.steps, 0, nodes});
  estimate.step_s = timing.step_s();
  estimate.talked_s = timing.talked_s / static_cast<double>(timing.steps);
  estimate.exposed_s = timing.exposed_s();
  return estimate;
}

Estimate Planner::look(const std::string& name, const Method& method, std::optional<double> rival_s) const {
  Estimate estimate = price(name, method, situation_.cluster);
  const double lead = rival_s.value_or(parallel_.step_s) / estimate.step_s;
  if (learns_as_parallel(method)) {
    estimate.steps = MoreSteps{};
  } else if (situation_.judge && lead > 1) {
    estimate.steps = situation_.judge(name, method.recipe, rival_s ? std::min(most_steps, lead) : most_steps);
  }
  const bool arrives = !estimate.steps || std::isfinite(estimate.steps->most);
  if (arrives) estimate.pays = pays_at(estimate, method);
  return estimate;
}

// Looks at a few speeds and then for the places in between where it begins or ceases to be ahead.
Speeds Planner::pays_at(const Estimate& estimate, const Method& method) const {
  const double steps = estimate.steps ? estimate.steps->most : 1;
  const auto lead = [&](std::size_t k) {
    return std::log(parallel_steps_[k] /
                    (worth_it * steps * step_s(method, at_speed(situation_.cluster, speeds()[k]))));
  };
  const auto crossing = [&](std::size_t ahead, std::size_t behind) {
    while (std::max(ahead, behind) - std::min(ahead, behind) > 1) {
      const std::size_t middle = (ahead + behind) / 2;
      (lead(middle) > 0 ? ahead : behind) = middle;
    }
    const double best = lead(ahead), share = best / (best - lead(behind));
    return speeds()[ahead] * std::pow(speeds()[behind] / speeds()[ahead], std::isfinite(share) ? share : 0);
  };
  std::optional<std::size_t> first, last;
  const std::size_t end = speeds().size() - 1;
  for (std::size_t k = 0; k <= end; k = k == end ? end + 1 : std::min(k + stride, end)) {
    if (!(lead(k) > 0)) continue;
    if (!first) first = k;
    last = k;
  }
  if (!first) return {};
  return {*first == 0 ? 0 : crossing(*first, *first - std::min(*first, stride)),
          *last == end ? std::numeric_limits<double>::infinity()
                       : crossing(*last, std::min(*last + stride, end))};
}

std::string Speeds::text() const {
  const auto said = [](double gbit_per_s) {
    return gbit_per_s < 1 ? fmt::format("{:.0f} Mbit/s", 1000 * gbit_per_s)
                          : fmt::format("{:.2g} Gbit/s", gbit_per_s);
  };
  if (none()) return "nowhere";
  if (from > 0 && std::isfinite(to)) return fmt::format("from {} to {}", said(from), said(to));
  if (from > 0) return "above " + said(from);
  return std::isfinite(to) ? "below " + said(to) : "on any network";
}

Advice advise(const Planner& planner, std::span<const Estimate> estimates) {
  const long steps = planner.situation().steps;
  std::vector<const Estimate*> judged;
  for (const Estimate& one : estimates) {
    if (one.steps || !planner.situation().judge) judged.push_back(&one);
  }
  const auto best = std::min_element(judged.begin(), judged.end(), [&](const Estimate* a, const Estimate* b) {
    return a->time_s(steps) < b->time_s(steps);
  });
  if (best == judged.end()) return {"parallel", planner.parallel().flags, 1, "nothing else can be judged"};
  const double faster = planner.parallel().time_s(steps) / (*best)->time_s(steps);
  if (!(faster > worth_it))
    return {"parallel", planner.parallel().flags, 1, why_parallel(planner, estimates)};
  Advice advice{(*best)->name, (*best)->flags, faster, why(planner, **best, faster)};
  if (!planner.situation().judge) {
    advice.reason +=
        "; this takes for granted that it needs no more steps, which only a pilot on a task can tell";
  }
  return advice;
}

std::optional<Estimate> fit_recipe(const Planner& planner, const Spelled& inner) {
  const Cluster& cluster = planner.situation().cluster;
  std::optional<Estimate> best;
  double best_s = planner.parallel().step_s;  // for as much as a step of parallel SGD
  for (Candidate& one : candidates(cluster.world.network.host)) {
    one.recipe.inner = inner;
    const Method method = make_method(one.recipe);
    const int groups = static_cast<int>(one.recipe.groups);
    if (cluster.world.nodes % groups != 0 || method.topology->refuses(cluster.world.nodes / groups)) continue;
    Estimate estimate = planner.look(one.name, method, best_s);
    if (!estimate.steps || !(estimate.time_s(1) < best_s)) continue;
    best_s = estimate.time_s(1);
    estimate.flags = one.flags;
    best = std::move(estimate);
  }
  return best;
}

}  // namespace tacit
