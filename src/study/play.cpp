#include <cmath>
#include <nlohmann/json.hpp>
#include <optional>

#include "method/adjust.h"
#include "method/method.h"
#include "session/json.h"
#include "runner/tuning.h"
#include "study/experiment.h"

namespace tacit::study {
namespace {

// Decides as another schedule, asks for the spread before averages too, and writes down what it hears. The
// nodes must live in one thread: whichever comes first writes.
class Overheard final : public ForwardingSchedule {
 public:
  Overheard(std::unique_ptr<Schedule> schedule, std::vector<Agreed>& heard) : heard_(heard) {
    then_ = std::move(schedule);
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<Listening>(then_->start(horizon), heard_);
  }
  bool wants_spread() const override { return true; }

 private:
  class Listening final : public ScheduleState {
   public:
    Listening(std::unique_ptr<ScheduleState> state, std::vector<Agreed>& heard)
        : state_(std::move(state)), heard_(heard) {}

    Due at(long step) override { return state_->at(step); }
    void learn(const Agreed& agreed) override {
      if (heard_.empty() || heard_.back().step < agreed.step) heard_.push_back(agreed);
      state_->learn(agreed);
    }
    void hear(const Drift& drift) override { state_->hear(drift); }
    long period() const override { return state_->period(); }
    Reason reason() const override { return state_->reason(); }

   private:
    std::unique_ptr<ScheduleState> state_;
    std::vector<Agreed>& heard_;
  };

  std::vector<Agreed>& heard_;
};

using nlohmann::ordered_json;

ordered_json json_of(const Run& run) {
  ordered_json json = {{"samples", ordered_json::array()}, {"heard", ordered_json::array()}};
  for (const Sample& sample : run.samples) json["samples"].push_back(tacit::json_of(sample));
  for (const Agreed& agreed : run.heard) json["heard"].push_back({agreed.step, agreed.spread});
  put(json, "reached_s", run.reached_s);
  return json;
}

Run run_of(const ordered_json& json) {
  Run run;
  for (const ordered_json& sample : json["samples"]) run.samples.push_back(sample_of(sample));
  for (const ordered_json& one : json["heard"]) {
    run.heard.push_back(
        {one[0].get<long>(), unknown, one[1].is_null() ? unknown : one[1].get<double>(), unknown});
  }
  run.reached_s = json.value("reached_s", unknown);
  return run;
}

// What rows are trained on: made once for all that name the same task, and drawn anew for every seed.
struct Drawn {
  std::string task;
  long seed;
  Workload workload;
};

// Plays the last row.
class Player {
 public:
  Player(Panel& panel, std::optional<Drawn>& drawn, const StopFlag& stop)
      : panel_(panel),
        row_(panel.rows.back()),
        place_{&panel, panel.rows.size() - 1},
        stop_(stop),
        drawn_(of_row(drawn)),
        workload_(drawn_.workload) {
    panel_.by_accuracy = workload_.task->has_accuracy() && !workload_.task->reads_text();
    const Layout layout = workload_.task->layout();
    row_.parameters = static_cast<double>(layout.size());
    const Method method = make_method(row_.recipe);
    if (method.shares_gradients()) row_.message_bytes = static_cast<double>(method.gradients->bytes(layout));
  }

  void play() {
    const std::string grid = place_.text("tune");
    if (grid.empty()) {
      row_.runs = play_all(row_.recipe);
    } else if (place_.find("until") != nullptr) {
      play_fastest(parse_grid(grid));
    } else {
      row_.rate = tuned(parse_grid(grid));
      row_.runs = play_all(with(row_.recipe, parse_grid(grid), row_.rate));
    }
  }

 private:
  Drawn& of_row(std::optional<Drawn>& drawn) const {
    const std::string task = task_of(place_);
    const long seed = panel_.choices.seed;
    if (drawn && drawn->task == task) return *drawn;
    drawn.reset();  // there may not be room for both
    return drawn.emplace(Drawn{task, seed, make_workload(task, panel_.world, panel_.nodes, seed)});
  }

  static Recipe with(Recipe recipe, const Grid& grid, double value) {
    adjust(recipe, grid.key, value);
    return recipe;
  }

  // The value after which the first seed's loss is least. Rows that differ in their length alone share it.
  double tuned(const Grid& grid) {
    for (const Row& row : panel_.rows) {
      if (row.usual == row_.usual && !std::isnan(row.rate)) return row.rate;
    }
    RunOptions options;
    options.steps = panel_.steps;
    options.evaluate = 0;
    return tune(grid,
                [&](double value) {
                  if (stop_.raised()) return unknown;
                  const Recipe recipe = with(parse_recipe(row_.usual), grid, value);
                  return play_once(recipe, panel_.choices.seed, options, nullptr).samples.back().loss;
                })
        .value;
  }

  // Keeps the runs with the value by which all seeds reach the goal soonest.
  void play_fastest(const Grid& grid) {
    double least_s = unknown;
    for (const double value : grid.values()) {
      std::vector<Run> runs = play_all(with(row_.recipe, grid, value));
      double sum_s = 0;
      for (const Run& run : runs) sum_s += run.reached_s;
      if (std::isnan(sum_s) || sum_s >= least_s) continue;
      least_s = sum_s;
      row_.rate = value;
      row_.runs = std::move(runs);
    }
  }

  std::vector<Run> play_all(const Recipe& recipe) {
    RunOptions options;
    options.steps = row_.steps;
    options.sample = std::lround(place_.number("sample", 0));
    options.evaluate = std::lround(place_.number("evaluate", 1));
    if (place_.find("until") != nullptr) options.until = parse_goal(place_.text("until"));
    const long seeds = std::lround(place_.number("seeds", static_cast<double>(panel_.trials)));
    std::vector<Run> runs;
    for (long k = 0; k < seeds && !stop_.raised(); ++k) {
      runs.push_back(play_once(recipe, panel_.choices.seed + k, options, panel_.choices.watcher));
      if (options.until && std::isnan(runs.back().reached_s)) break;
    }
    return runs;
  }

  // Anew only where it has not been found before.
  Run play_once(Recipe recipe, long seed, const RunOptions& options, Sink* watcher) {
    recipe.seed = seed;
    Findings* const findings = panel_.choices.findings;
    if (findings == nullptr) return train(recipe, options, watcher);
    const std::string until = options.until ? place_.text("until") : "";
    const std::string key =
        fmt::format("{} on {} of {}, {} steps, sampled {}, evaluated {}, until [{}]\n{}",
                    print(workload_.task_name), print(workload_.world_name), panel_.nodes, options.steps,
                    options.sample, options.evaluate, until, print(recipe));
    Run played;
    const ordered_json found = findings->look_up(key, [&] {
      played = train(recipe, options, watcher);
      return stop_.raised() ? ordered_json() : json_of(played);
    });
    return found.is_null() ? played : run_of(found);
  }

  // A run that breaks down ends with a loss that is unknown.
  Run train(const Recipe& recipe, const RunOptions& options, Sink* watcher) {
    if (recipe.seed != drawn_.seed) draw_again(workload_, drawn_.seed = recipe.seed);
    Run played;
    Method method = make_method(recipe);
    if (place_.find("spreads") != nullptr) {
      method.schedule = std::make_unique<Overheard>(std::move(method.schedule), played.heard);
    }
    tacit::Run run(method, *workload_.task, *workload_.work, *workload_.world);
    run.info.name = row_.name;
    run.info.task = print(workload_.task_name);
    run.info.world = print(workload_.world_name);
    run.info.steps = options.steps;
    run.options = options;
    Curve curve;
    std::vector<Sink*> sinks = {&curve};
    if (watcher != nullptr) sinks.push_back(watcher);
    try {
      played.reached_s = run.train(sinks, stop_).reached_s;
      played.samples = curve.samples();
    } catch (const Error&) {
      played.samples = curve.samples();
      played.samples.emplace_back(played.samples.empty() ? Sample{} : played.samples.back());
      played.samples.back().loss = played.samples.back().accuracy = unknown;
    }
    return played;
  }

  Panel& panel_;
  Row& row_;
  const Place place_;
  const StopFlag& stop_;
  Drawn& drawn_;
  Workload& workload_;
};

}  // namespace

std::string task_of(const Place& place) {
  const bool full = place.panel->choices.full && place.find("full.task") != nullptr;
  return place.text(full ? "full.task" : "task", "mlp");
}

void prepare(Panel& panel) {
  std::unique_ptr<Task> task;
  std::string known;
  for (const Entries& keys : panel.part.rows) {
    const Place place{&panel, panel.rows.size()};
    const Entry* const said = place.find("task");
    within(said == nullptr ? keys.at("name") : *said, [&] {
      if (known != task_of(place)) task = tasks().make(known = task_of(place));
    });
    add_row(panel, keys);
    within(keys.at("name"), [&] { check(make_method(panel.rows.back().recipe), task->traits(), panel.nodes); });
  }
  claims_of(panel);
  const Place first{&panel};
  for (const char* key : {"columns", "chart.x", "chart.y"}) {
    const Entry* const shown = first.find(key);
    for (std::size_t k = 0; shown != nullptr && k < shown->items.size(); ++k) {
      if (!shown->items[k].empty()) within(*shown, [&] { column_of(shown->items[k]).number(first); });
    }
  }
  if (first.find("full.task") != nullptr) panel.paper = tasks().make(first.text("full.task"))->layout();
}

void measure(Panel& panel) {
  const std::string task = task_of({&panel});
  if (!tasks().make(task)->tells_gradients()) return;
  const auto look = [&] {
    Workload workload = make_workload(task, panel.world, panel.nodes, panel.choices.seed);
    learn_step_time(workload);
    RunInfo info;
    info.world = print(workload.world_name);
    info.modelled_time = workload.world->simulated();
    ordered_json found = {{"world", info.world}};
    put(found, "step_s", 1e-3 * step_ms_of(info));
    return found;
  };
  Findings* const findings = panel.choices.findings;
  const std::string key = fmt::format("a step of {} on {} of {}", task, panel.world, panel.nodes);
  const ordered_json found = findings == nullptr ? look() : findings->look_up(key, look);
  panel.world = found["world"];
  panel.step_s = found.value("step_s", unknown);
}

void play(Panel& panel, const StopFlag& stop) {
  panel.rows.clear();
  std::optional<Drawn> drawn;
  for (const Entries& keys : panel.part.rows) {
    if (stop.raised()) return;
    add_row(panel, keys);
    Player(panel, drawn, stop).play();
  }
}

}  // namespace tacit::study
