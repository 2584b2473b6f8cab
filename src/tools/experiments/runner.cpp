#include <cmath>
#include <nlohmann/json.hpp>
#include <optional>

#include "experiments/experiment.h"
#include "files/json.h"
#include "optimizers/optimizers.h"
#include "runner/adjust.h"
#include "runner/tuning.h"

namespace tacit::experiments {
namespace {

// Wraps a schedule and records the consensus distance before each global average. All nodes must run on one
// thread; the first to reach a step records it.
class RecordingState final : public ScheduleState {
 public:
  RecordingState(const Horizon& horizon, const ScheduleConfig& schedule, std::vector<AverageStats>& consensus)
      : state_(schedule.start(horizon)), consensus_(consensus) {}

  SyncAction at(long step) override { return state_->at(step); }
  void on_average(const AverageStats& stats) override {
    if (consensus_.empty() || consensus_.back().step < stats.step) consensus_.push_back(stats);
    state_->on_average(stats);
  }
  void on_drift(double bound) override { state_->on_drift(bound); }
  long period() const override { return state_->period(); }
  Reason reason() const override { return state_->reason(); }

 private:
  std::unique_ptr<ScheduleState> state_;
  std::vector<AverageStats>& consensus_;
};

using nlohmann::ordered_json;

ordered_json json_of(const RunResult& run) {
  ordered_json json = {{"metrics", ordered_json::array()}, {"consensus_distances", ordered_json::array()}};
  for (const LogRecord& record : run.records) json["metrics"].push_back(tacit::to_json_value(record));
  for (const AverageStats& stats : run.consensus)
    json["consensus_distances"].push_back({stats.step, stats.consensus_distance});
  set_if_finite(json, "reached_s", run.reached_s);
  return json;
}

RunResult run_from_json(const ordered_json& json) {
  RunResult run;
  for (const ordered_json& record : json["metrics"]) run.records.push_back(parse_log_record(record));
  for (const ordered_json& item : json["consensus_distances"]) {
    run.consensus.push_back(
        {item[0].get<long>(), unknown, item[1].is_null() ? unknown : item[1].get<double>(), unknown});
  }
  run.reached_s = json.value("reached_s", unknown);
  return run;
}

// A workload shared by all rows with the same task. Its data is regenerated for each seed.
struct SharedWorkload {
  std::string task;
  long seed;
  Workload workload;
};

// Returns the task on which a row is tuned.
std::string tuning_task_spec(const FormulaContext& context) {
  if (context.find("validation") == nullptr) return task_spec(context);
  ParsedSpec spec = parse_spec(task_spec(context));
  spec.args.push_back({"validation", context.number("validation")});
  return print(spec);
}

// Trains the most recently added row.
class RowRunner {
 public:
  RowRunner(ResultPanel& panel, std::optional<SharedWorkload>& shared, const StopFlag& stop)
      : panel_(panel),
        row_(panel.rows.back()),
        context_{&panel, panel.rows.size() - 1},
        stop_(stop),
        shared_(shared) {
    const Task& task = *workload(task_spec(context_)).workload.task;
    panel_.by_accuracy = task.has_accuracy() && !task.has_perplexity();
    const Layout layout = task.layout();
    row_.parameters = static_cast<double>(layout.size());
    const MethodConfig method = make_method(row_.recipe);
    if (method.all_reduces_gradients())
      row_.message_bytes = static_cast<double>(method.gradients->message_bytes(layout));
  }

  void run() {
    const std::string text = context_.text("tune");
    Recipe recipe = row_.recipe;
    if (!text.empty()) {
      const Grid grid = parse_grid(text);
      if (context_.find("until") != nullptr) return tune_by_time(grid);
      row_.tuned_value = tune_by_loss(grid);
      adjust(recipe, grid.key, row_.tuned_value);
    }
    row_.runs = run_seeds(recipe);
  }

 private:
  struct PendingRun {
    std::string name, task;
    Recipe recipe;
    RunOptions options;
  };

  SharedWorkload& workload(const std::string& task) {
    const long seed = panel_.options.seed;
    if (shared_ && shared_->task == task) return *shared_;
    shared_.reset();  // both workloads may not fit in memory
    return shared_.emplace(
        SharedWorkload{task, seed, make_workload(task, panel_.backend, panel_.nodes, seed)});
  }

  [[nodiscard]] RunOptions run_options(long steps) const {
    RunOptions options;
    options.steps = steps;
    options.eval_replicas = context_.number("eval_replicas", 0) != 0;
    return options;
  }

  static Recipe with_value(Recipe recipe, const Grid& grid, double value) {
    adjust(recipe, grid.key, value);
    return recipe;
  }

  // Returns the grid value with the lowest final loss on the first seed. Rows that differ only in length
  // share it.
  double tune_by_loss(const Grid& grid) {
    const std::string task = tuning_task_spec(context_);
    RunOptions options = run_options(panel_.steps);
    options.eval_every = 0;
    for (FormulaContext other{&panel_}; other.row < context_.row; ++other.row) {
      const Row& row = *other.current_row();
      const auto is_same = [&](const char* key) { return other.text(key) == context_.text(key); };
      if (row.base_recipe == row_.base_recipe && !std::isnan(row.tuned_value) &&
          tuning_task_spec(other) == task && is_same("tune") && is_same("until") && is_same("eval_replicas"))
        return row.tuned_value;
    }
    const auto loss_at = [&](double value) {
      if (stop_.raised()) return unknown;
      const std::string name = fmt::format("{}, tuning {}={:.3g}", row_.name, grid.key, value);
      const Recipe recipe = with_value(parse_recipe(row_.base_recipe), grid, value);
      return run_cached({name, task, recipe, options}, panel_.options.seed).records.back().loss;
    };
    return tune(grid, loss_at).value;
  }

  // Keeps the runs for the grid value that minimizes the total time to the target over all seeds.
  void tune_by_time(const Grid& grid) {
    double best_s = unknown;
    for (const double value : grid.values()) {
      std::vector<RunResult> runs = run_seeds(with_value(row_.recipe, grid, value));
      double sum_s = 0;
      for (const RunResult& run : runs) sum_s += run.reached_s;
      if (std::isnan(sum_s) || sum_s >= best_s) continue;
      best_s = sum_s;
      row_.tuned_value = value;
      row_.runs = std::move(runs);
    }
  }

  std::vector<RunResult> run_seeds(const Recipe& recipe) {
    RunOptions options = run_options(row_.steps);
    options.log_every = std::lround(context_.number("log_every", 0));
    options.eval_every = std::lround(context_.number("eval_every", 1));
    if (context_.find("until") != nullptr) options.until = parse_target(context_.text("until"));
    const long seeds = std::lround(context_.number("seeds", static_cast<double>(panel_.trials)));
    std::vector<RunResult> runs;
    for (long k = 0; k < seeds && !stop_.raised(); ++k) {
      runs.push_back(run_cached({row_.name, task_spec(context_), recipe, options}, panel_.options.seed + k));
      if (options.until && std::isnan(runs.back().reached_s)) break;
    }
    return runs;
  }

  // Trains unless the result is cached.
  RunResult run_cached(PendingRun job, long seed) {
    job.recipe.seed = seed;
    ResultCache* const cache = panel_.options.cache;
    if (cache == nullptr) return train(job);
    const RunOptions& options = job.options;
    const Workload& loaded = workload(job.task).workload;
    const std::string until = options.until ? context_.text("until") : "";
    const std::string key = fmt::format(
        "{} on {} with {} nodes, {} steps, log every {}, eval {}every {}, until [{}]\n{}",
        print(loaded.task_spec), print(loaded.backend_spec), panel_.nodes, options.steps, options.log_every,
        options.eval_replicas ? "replicas " : "", options.eval_every, until, print(job.recipe));
    RunResult result;
    const ordered_json cached = cache->get_or_compute(key, [&] {
      result = train(job);
      return stop_.raised() ? ordered_json() : json_of(result);
    });
    return cached.is_null() ? result : run_from_json(cached);
  }

  // A run that fails ends with a NaN loss.
  RunResult train(const PendingRun& job) {
    SharedWorkload& shared = workload(job.task);
    Workload& loaded = shared.workload;
    if (job.recipe.seed != shared.seed) reseed(loaded, shared.seed = job.recipe.seed);
    RunResult result;
    MethodConfig method = make_method(job.recipe);
    if (context_.find("record_consensus") != nullptr) {
      const ScheduleConfig recorded = *method.schedule;
      method.schedule = make_schedule<RecordingState>(recorded, recorded, std::ref(result.consensus));
      method.schedule->wants_consensus_distance = true;
    }
    tacit::TaskRun run(method, *loaded.task, *loaded.shards, *loaded.backend);
    run.info.name = job.name;
    run.info.task = print(loaded.task_spec);
    run.describe_backend(loaded.backend_spec);
    run.info.steps = job.options.steps;
    run.options = job.options;
    MemorySink curve;
    std::vector<Sink*> sinks = {&curve};
    if (panel_.options.observer != nullptr) sinks.push_back(panel_.options.observer);
    try {
      result.reached_s = run.train(sinks, stop_).reached_s;
      result.records = curve.records();
    } catch (const RuntimeError&) {
      result.records = curve.records();
      result.records.emplace_back(result.records.empty() ? LogRecord{} : result.records.back());
      result.records.back().loss = result.records.back().accuracy = unknown;
    }
    return result;
  }

  ResultPanel& panel_;
  Row& row_;
  const FormulaContext context_;
  const StopFlag& stop_;
  std::optional<SharedWorkload>& shared_;
};

}  // namespace

std::string task_spec(const FormulaContext& context) {
  const bool full = context.panel->options.full && context.find("full.task") != nullptr;
  return context.text(full ? "full.task" : "task", "mlp");
}

void prepare(ResultPanel& panel) {
  std::unique_ptr<Task> task;
  std::string loaded_spec;
  for (const Settings& keys : panel.part.rows) {
    const FormulaContext context{&panel, panel.rows.size()};
    const Setting* const setting = context.find("task");
    with_location(setting == nullptr ? keys.at("name") : *setting, [&] {
      if (loaded_spec != task_spec(context)) task = tasks().make(loaded_spec = task_spec(context));
    });
    if (const Setting* const validation = context.find("validation")) {
      with_location(*validation, [&] {
        if (context.find("until") != nullptr)
          fail("validation cannot be combined with until, which tunes on the target itself");
        static_cast<void>(tasks().make(tuning_task_spec(context)));
      });
    }
    // The other tasks evaluate each node on its own objective, which would reward replicas for drifting
    // apart.
    if (context.number("eval_replicas", 0) != 0 && !task->has_accuracy()) {
      with_location(*context.find("eval_replicas"), [] {
        fail("eval_replicas needs a classifier or a language model, which has a test set");
      });
    }
    add_row(panel, keys);
    with_location(keys.at("name"),
                  [&] { check(make_method(panel.rows.back().recipe), task->traits(), panel.nodes); });
  }
  evaluate_claims(panel);
  const FormulaContext first{&panel};
  for (const char* key : {"columns", "chart.x", "chart.y"}) {
    const Setting* const shown = first.find(key);
    for (std::size_t k = 0; shown != nullptr && k < shown->items.size(); ++k) {
      if (!shown->items[k].empty())
        with_location(*shown, [&] { parse_column(shown->items[k]).formula(first); });
    }
  }
  if (first.find("full.task") != nullptr)
    panel.paper_layout = tasks().make(first.text("full.task"))->layout();
}

void measure_step_time(ResultPanel& panel) {
  const std::string task = task_spec({&panel});
  if (!tasks().make(task)->reports_gradient_progress()) return;
  const auto time_step_now = [&] {
    Workload workload = make_workload(task, panel.backend, panel.nodes, panel.options.seed);
    calibrate_step_time(workload);
    // The backend's step time may be a setting that has nothing to do with this machine.
    return ordered_json{{"backend", print(workload.backend_spec)},
                        {"step_s", tacit::measure_step_time(*workload.task, *workload.shards, panel.nodes)}};
  };
  ResultCache* const cache = panel.options.cache;
  const std::string key =
      fmt::format("step time of {} on {} with {} nodes", task, panel.backend, panel.nodes);
  const ordered_json cached = cache == nullptr ? time_step_now() : cache->get_or_compute(key, time_step_now);
  panel.backend = cached["backend"];
  panel.step_s = cached.value("step_s", unknown);
}

void run_panel(ResultPanel& panel, const StopFlag& stop) {
  panel.rows.clear();
  std::optional<SharedWorkload> shared;
  for (const Settings& keys : panel.part.rows) {
    if (stop.raised()) return;
    add_row(panel, keys);
    RowRunner(panel, shared, stop).run();
  }
}

}  // namespace tacit::experiments
