#include "session/run.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <chrono>
#include <cmath>

#include "base/error.h"
#include "base/text.h"
#include "method/adjust.h"
#include "method/method.h"
#include "session/checkpoint.h"
#include "session/draft.h"
#include "session/table.h"
#include "session/trace.h"
#include "world/sim.h"

namespace tacit {
namespace {

// Only the model and what still means the same go on.
std::string warning_of_other_recipe(const Run& run, const Checkpoint& from) {
  const auto before = recipe_before(from, run.method.recipe);
  if (!before || !from.fits(run.info.nodes)) return "";
  const std::string kept = kept_of(*before, run.method.recipe).describe();
  return fmt::format(
      "the checkpoint was made with another recipe (other: {}): it goes on from the average model at step "
      "{}{}{}; everything else begins anew",
      fmt::join(differing_keys(*before, run.method.recipe), ", "), from.step, kept.empty() ? "" : " and ",
      kept);
}

// What only one node could make sense of has no owner any more.
std::string warning_of_other_nodes(const Run& run, const Checkpoint& from) {
  if (from.fits(run.info.nodes)) return "";
  return fmt::format(
      "the checkpoint is of {} nodes {}: all go on from the average model at step {}, each with what the "
      "optimizer of one of them remembered; what codecs had left to say begins anew",
      from.nodes,
      from.nodes == run.info.nodes ? "of which some had gone or come"
                                   : fmt::format("and this run has {}", run.info.nodes),
      from.step);
}

// Right after an average nodes agree, and how far they part in between is never seen.
std::string warning_of_samples(const Run& run) {
  const Schedule& schedule = *run.method.schedule;
  const long period = schedule.averages() ? schedule.start({run.options.steps, 0, 1})->period() : 0;
  const long every = run.options.sample_step();
  if (schedule.adapts() || run.method.recipe.lag > 0 || period < 2 || every % period != 0) return "";
  if (every > run.options.steps) return "";
  return fmt::format(
      "every sample falls on a global average, where nodes agree, and hides their consensus error; "
      "sample every {} steps",
      every - 1);
}

// What the processes of a job must hold alike to play this together.
std::vector<Fact> facts_of(const Run& run) {
  const RunOptions& options = run.options;
  // Which step it goes on from: another one on some host is an old checkpoint.
  const std::string resumed =
      options.resume.empty() ? "no" : fmt::format("from step {}", find_checkpoint(options.resume).step);
  std::vector<Fact> facts = {{"version", TACIT_VERSION},
                             {"task", run.info.task},
                             {"parameters", std::to_string(run.info.parameters)},
                             {"nodes", std::to_string(run.info.nodes)},
                             {"steps", std::to_string(options.steps)},
                             {"sample", std::to_string(options.sample_step())},
                             {"evaluate", std::to_string(options.evaluate)},
                             {"resume", resumed},
                             {"save", std::to_string(options.save)},
                             {"trace", fmt::format("{}..{}", options.trace.first, options.trace.last)},
                             {"init", options.init.string()}};
  if (options.until) {
    facts.push_back({"until", fmt::format("{}={}", options.until->metric, options.until->value)});
  }
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name != "description") facts.push_back({std::string(key.name), get(run.method.recipe, key)});
  }
  return facts;
}

Compute compute_of(const Spelled& world) {
  Args args(world);
  return sim_settings(args).compute;
}

// Whoever can tell a part of a gradient while the rest is computed is a network, whose steps may take long.
bool is_untimed(const Workload& workload) {
  return workload.world->simulated() && workload.task->tells_gradients() &&
         !given_in_world(workload.world_name, "step_ms") && !compute_of(workload.world_name).measured;
}

class OneSum final : public NodeProgram {
 public:
  OneSum(Engine& engine, std::span<double> values) : engine_(engine), values_(values) {}

  bool advance() override {
    if (!request_.open()) {
      request_ = engine_.mean({Channel::asked, 0, {}, values_, {0, 1, engine_.size()}});
      return true;
    }
    request_.finish();
    return false;
  }

 private:
  Engine& engine_;
  const std::span<double> values_;
  Request request_;
};

}  // namespace

Goal parse_goal(const std::string& text) {
  const std::size_t equals = text.find('=');
  const std::string metric = text.substr(0, equals);
  if (metric != "loss" && metric != "accuracy") {
    fail("until: write loss=0.2 or accuracy=0.9; no goal '{}'{}", metric,
         suggestion(metric, {"loss", "accuracy"}));
  }
  const std::string value = equals == std::string::npos ? "" : text.substr(equals + 1);
  const auto number = number_in<double>(value);
  if (!number || !std::isfinite(*number))
    fail("until: {} must be a number, got '{}'; write loss=0.2 or accuracy=0.9", metric, value);
  return {metric, *number};
}

Window parse_window(const std::string& text) {
  const std::size_t dots = std::min(text.find(".."), text.size());
  const auto first = number_in<long>(std::string_view(text).substr(0, dots));
  const auto last = number_in<long>(std::string_view(text).substr(std::min(dots + 2, text.size())));
  if (!first || !last || *first < 0 || *last < *first)
    fail("trace: write the first and the last step, as in 100..120, got '{}'", text);
  return {*first, *last};
}

Workload make_workload(const std::string& task, const std::string& world, std::optional<long> nodes,
                       long seed) {
  Workload workload;
  workload.task_name = parse_spelled(task);
  workload.world_name = parse_spelled(world);
  if (nodes) set_in_world(workload.world_name, "nodes", Value(static_cast<std::int64_t>(*nodes)));
  workload.task = tasks().make(workload.task_name);
  workload.world = worlds().make(workload.world_name);
  workload.nodes = workload.world->nodes();
  draw_again(workload, seed);
  return workload;
}

void draw_again(Workload& workload, long seed) {
  workload.work = workload.task->on(workload.nodes, Key(static_cast<std::uint64_t>(seed)));
}

Run::Run(const Method& trained_by, const Task& learnt, const Work& data, World& played_in)
    : method(trained_by), task(learnt), work(data), world(played_in) {
  info.recipe = method.recipe;
  info.nodes = world.nodes();
  info.parameters = task.layout().size();
  info.has_perplexity = task.reads_text();
  info.modelled_time = world.simulated();
  info.warnings = check(method, task, world.nodes());
  if (const std::string fault = task.warns(); !fault.empty()) info.warnings.push_back(fault);
  graph = method.topology->on(world.nodes() / static_cast<int>(method.recipe.groups));
  if (graph->stochasticity() == Stochasticity::columns) {
    info.warnings.emplace_back(
        "topology: only the columns of its weights sum to one, so push-sum sends a mass beside the "
        "parameters; small masses magnify steps, so keep the rate of `inner` low (0.02)");
  }
}

Run::Run(const std::shared_ptr<const Method>& own, const Workload& workload)
    : Run(*own, *workload.task, *workload.work, *workload.world) {
  own_ = own;
}

Run::Run(const Workload& workload, const std::string& name, const Recipe& recipe, const RunOptions& given)
    : Run(std::make_shared<const Method>(make_method(recipe)), workload) {
  info.name = name;
  info.task = print(workload.task_name);
  info.world = print(workload.world_name);
  set(given);
}

void Run::set(const RunOptions& given) {
  options = given;
  if (options.epochs > 0) {
    const long epoch = work.steps_per_epoch();
    if (epoch == 0) fail("epochs: {} has none; give steps", info.task);
    options.steps = std::max(1L, std::lround(options.epochs * static_cast<double>(epoch)));
  }
  if (options.steps < 1) fail("steps must be at least 1, got {}", options.steps);
  if (!options.trace.empty() && options.trace.first >= options.steps) {
    fail("trace: it would begin with step {}, but the last one is {}", options.trace.first,
         options.steps - 1);
  }
  if (options.until && options.until->metric == "accuracy" && !task.has_accuracy())
    fail("until: this task has no accuracy; give a loss");
  info.steps = options.steps;
  std::vector<std::string> warnings = {warning_of_samples(*this)};
  if (!options.resume.empty()) {
    const Checkpoint from = find_checkpoint(options.resume);
    warnings = {warning_of_other_nodes(*this, from), warning_of_other_recipe(*this, from), warnings.front()};
  }
  for (const std::string& one : warnings) {
    if (!one.empty()) info.warnings.push_back(one);
  }
}

void Run::meet() const {
  world.meet(facts_of(*this));
}

Summary Run::train(const Sinks& sinks, const StopFlag& stop) const {
  meet();
  Summary summary;
  summary.info = info;
  summary.info.steps = options.steps;
  std::span<Sink* const> told;
  bool speaks = false;
  const auto speak = [&] {
    if (speaks || world.first() > 0) return;
    speaks = true;
    told = sinks();
    for (Sink* sink : told) sink->start(summary.info);
  };
  speak();
  const auto begin = std::chrono::steady_clock::now();
  Members members(*this);
  world.let_members_change(true);
  const auto play = [&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto trainer = std::make_unique<Trainer>(members.run(), engine, stop, &members.carried(engine.rank()));
    if (engine.rank() == world.first()) trainer->pour_into(told, &summary);
    if (options.trace.empty()) return trainer;
    return traced(std::move(trainer), *this, engine);
  };
  for (bool over = false; !over;) {
    try {
      world.run(play);
      over = true;
    } catch (const Regroup& news) {
      members.regroup(news.why());
      speak();
    }
  }
  if (summary.ending == Ending::left) return summary;
  world.let_members_change(false);
  summary.wall_s = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  for (Sink* sink : told) {
    try {
      sink->finish(summary);
    } catch (const Unwritten& error) {  // what has been trained is there all the same
      summary.info.warnings.emplace_back(error.what());
    }
  }
  return summary;
}

std::string remark(const Summary& summary) {
  const Sample& last = summary.last;
  const std::string advice = summary.info.recipe.consensus_step_size < 1
                                 ? "lower `consensus_step_size`, or the rate of `inner`"
                                 : "lower the rate of `inner`";
  if (!std::isfinite(last.loss)) return "its loss is not finite at the end; " + advice;
  if (last.dropped == 0) return "";
  return fmt::format("{} updates were not finite and were dropped; {}", last.dropped, advice);
}

double step_ms_of(const RunInfo& info) {
  if (!info.modelled_time || info.world.empty()) return unknown;
  const Compute compute = compute_of(parse_spelled(info.world));
  return compute.measured ? unknown : std::round(1e9 * compute.step_s) / 1e6;  // as it was spelled
}

double time_step(const Task& task, const Work& work, int nodes) {
  constexpr std::size_t most = 9;
  constexpr double patience_s = 1;
  const Key key(0);
  std::vector<float> x(task.layout().size()), gradient(x.size()), carried = task.carried().begun();
  std::vector<std::byte> scratch(task.scratch());
  task.start(key, x);
  std::vector<double> times_s;
  const double began_s = thread_seconds();
  for (long step = 0; times_s.size() < most; ++step) {
    const double before_s = thread_seconds();
    work.gradient({0, nodes, step, key.at(static_cast<std::uint64_t>(step))}, x, gradient,
                  {scratch, carried});
    const double now_s = thread_seconds();
    if (step == 0) continue;  // makes everything ready
    times_s.push_back(now_s - before_s);
    if (now_s - began_s > patience_s) break;
  }
  return median(std::move(times_s));
}

std::string learn_step_time(Workload& workload, double earlier_ms) {
  if (!is_untimed(workload)) return "";
  const bool known = !std::isnan(earlier_ms);
  const std::string text =
      known ? fmt::format("{}", earlier_ms)  // or short enough to be typed again
            : fmt::format("{:.3g}", 1e3 * time_step(*workload.task, *workload.work, workload.nodes));
  set_in_world(workload.world_name, "step_ms", Value(std::stod(text)));
  workload.world = worlds().make(workload.world_name);
  return fmt::format("step {} ms, {}; the same again: --world '{}'\n", text, known ? "as before" : "measured",
                     print(workload.world_name));
}

std::vector<double> sum_over_ranks(World& world,
                                   const std::function<std::vector<double>(std::size_t rank)>& said) {
  std::vector<std::vector<double>> sums(static_cast<std::size_t>(world.nodes()));  // of ranks that live here
  world.run([&](Engine& engine) {
    const auto rank = static_cast<std::size_t>(engine.rank());
    sums[rank] = said(rank);
    return std::make_unique<OneSum>(engine, sums[rank]);
  });
  return sums[static_cast<std::size_t>(world.first())];
}

}  // namespace tacit
