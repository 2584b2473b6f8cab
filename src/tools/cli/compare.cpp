#include <fmt/core.h>

#include <algorithm>
#include <cmath>
#include <set>

#include "cli/command.h"
#include "cli/flags.h"
#include "cli/reproduce.h"
#include "cli/signals.h"
#include "data/files.h"
#include "files/run_directory.h"
#include "report/chart.h"
#include "report/report.h"
#include "runner/adjust.h"
#include "runner/one_worker.h"
#include "runner/progress.h"
#include "runner/run.h"
#include "runner/table.h"
#include "runner/tuning.h"
#include "runner/write_file.h"

namespace tacit::cli {
namespace {

struct CompareFlags : RunFlags {
  std::vector<std::string> methods = {"parallel", "local", "gossip", "gossip-pga"};
  std::string tune;
  long seeds = 1;
  const CLI::App* app = nullptr;  // to find out which flags were given
};

Recipe recipe_of(const CompareFlags& flags, const std::string& method) {
  return resolve_recipe(flags, method == one_worker ? "parallel" : method);
}

struct ComparedMethod {
  std::string name, directory;
  bool is_one_worker = false;
  Recipe recipe;
  bool has_target = false;  // whether time() is the time to reach a target
  std::optional<TuningResult> tuned = {};
  std::vector<Summary> runs = {};     // one per seed, except runs that diverged
  std::vector<LogRecord> curve = {};  // log records of the first run

  template <class Get>
  [[nodiscard]] MeanStd over_runs(const Get& get) const {
    std::vector<double> values;
    for (const Summary& run : runs) values.push_back(get(run));
    return mean_std(values);
  }
  [[nodiscard]] MeanStd loss() const {
    return over_runs([](const Summary& run) { return run.last.loss; });
  }
  [[nodiscard]] MeanStd accuracy() const {
    return over_runs([](const Summary& run) { return run.last.accuracy; });
  }
  // Returns the time to reach the target if there is one, otherwise the total run time.
  [[nodiscard]] MeanStd time() const {
    return over_runs([this](const Summary& run) { return has_target ? run.reached_s : run.last.time_s; });
  }
  // Returns NaN without a target, because runs that end at different losses have no meaningful speedup.
  [[nodiscard]] double speedup_over(const ComparedMethod& baseline) const {
    return has_target ? baseline.time().mean / time().mean : unknown;
  }
};

// Runs several methods on the same data, optionally with tuning and several seeds.
class Comparison {
 public:
  // Validates all methods before any of them runs.
  explicit Comparison(const CompareFlags& flags) : flags_(flags), options_(resolve_options(flags)) {
    if (!flags.tune.empty()) grid_ = parse_grid(flags.tune);
    for (const std::string& method : flags.methods) {
      const std::string name = unique(method_name(method), &ComparedMethod::name);
      candidates_.push_back({name, unique(directory_name(name), &ComparedMethod::directory),
                             method == one_worker, recipe_of(flags, method), options_.until.has_value()});
      if (grid_) adjust(candidates_.back().recipe, grid_->key, grid_->low);
    }
    workload_ = make_workload(flags.task, resolve_backend(flags), {}, candidates_.front().recipe.seed);
    if (workload_.backend->is_joining())
      fail("compare: cannot join a job that is already running; only `tacit run` supports joining");
    update_one_worker();
    for (const ComparedMethod& candidate : candidates_) {
      if (candidate.recipe.seed != candidates_.front().recipe.seed)
        fail(
            "compare: all methods train on the same data, so they need the same seed; use --seed or --seeds");
      const TaskRun run(workload_of(candidate), candidate.name, candidate.recipe, options_);
      if (is_primary()) warn(run.info);
    }
  }

  // Returns whether this is the primary process, which writes files and prints.
  [[nodiscard]] bool is_primary() const { return workload_.is_primary(); }
  // Returns a note on the step time if it had to be measured first.
  [[nodiscard]] const std::string& step_time_note() const { return step_time_note_; }

  // Runs all methods, each in its own directory, and reports progress on standard error. Returns early on a
  // signal.
  const std::vector<ComparedMethod>& run_all(const std::filesystem::path& directory) {
    step_time_note_ = calibrate_step_time(workload_);
    rendezvous();
    for (long k = 0; k < flags_.seeds; ++k) {
      if (k > 0) {
        for (ComparedMethod& candidate : candidates_) ++candidate.recipe.seed;
        reseed(workload_, candidates_.front().recipe.seed);
      }
      update_one_worker();
      for (ComparedMethod& candidate : candidates_) {
        if (grid_ && k == 0) tune_candidate(candidate);
        const std::string seed = flags_.seeds > 1 ? fmt::format("seed-{}", candidate.recipe.seed) : "";
        if (!run_candidate(candidate, directory / candidate.directory / seed)) return candidates_;
      }
    }
    const auto failed = [](const ComparedMethod& candidate) { return candidate.runs.empty(); };
    if (std::all_of(candidates_.begin(), candidates_.end(), failed)) {
      fail("compare: no method finished its run");
    }
    return candidates_;
  }

 private:
  // Appends a number to a name that is already in use.
  [[nodiscard]] std::string unique(const std::string& name, std::string ComparedMethod::*field) const {
    std::string result = name;
    for (int number = 2; std::ranges::count(candidates_, result, field) > 0; ++number)
      result = fmt::format("{}-{}", name, number);
    return result;
  }

  // Derives the workload of `one-worker` from the current data and step time.
  void update_one_worker() {
    if (std::ranges::any_of(candidates_, &ComparedMethod::is_one_worker))
      one_worker_workload_ = redistribute(workload_, 1, candidates_.front().recipe.seed);
  }
  [[nodiscard]] const Workload& workload_of(const ComparedMethod& candidate) const {
    return candidate.is_one_worker ? one_worker_workload_ : workload_;
  }

  void rendezvous() const {
    const ExitOnSignal exit_on_signal;
    TaskRun(workload_, candidates_.front().name, candidates_.front().recipe, options_).rendezvous();
    if (is_primary()) fmt::print(stderr, "{}", format_members(workload_.backend->processes()));
  }

  // Returns whether to stop. The result is the same on all processes.
  [[nodiscard]] bool should_stop(const TaskRun& run) const {
    run.rendezvous();
    return workload_.backend->broadcast(stop_flag().raised() ? "stop" : "continue") == "stop";
  }

  void tune_candidate(ComparedMethod& candidate) const {
    RunOptions quiet = options_;
    quiet.eval_every = 0;
    quiet.until.reset();  // compare losses after equal step counts
    candidate.tuned = tune(*grid_, [&](double value) {
      Recipe recipe = candidate.recipe;
      adjust(recipe, grid_->key, value);
      const TaskRun run(workload_of(candidate), candidate.name, recipe, quiet);
      if (should_stop(run)) return unknown;
      double loss = unknown;
      try {
        loss = run.train(std::span<Sink* const>(), stop_flag()).last.loss;
      } catch (const RuntimeError& error) {
        fmt::print(stderr, "{}: {}\n", candidate.name, error.what());
      }
      if (is_primary()) {
        fmt::print(stderr, "{:<16} {} = {:.4g}: loss {:.4g}\n", candidate.name, grid_->key, value, loss);
      }
      return loss;
    });
    adjust(candidate.recipe, grid_->key, candidate.tuned->value);
    if (!is_primary()) return;
    fmt::print(
        stderr, "{:<16} best {} = {:.4g}{}{}\n", candidate.name, grid_->key, candidate.tuned->value,
        candidate.tuned->extended > 0 ? fmt::format(", grid extended by {}", candidate.tuned->extended) : "",
        candidate.tuned->at_boundary ? "; still at the boundary of the grid, so try a wider range" : "");
  }

  // Returns false if a signal arrived before the run started.
  bool run_candidate(ComparedMethod& candidate, const std::filesystem::path& directory) const {
    const TaskRun run(workload_of(candidate), candidate.name, candidate.recipe, options_);
    if (should_stop(run)) return false;
    try {
      std::optional<RunDirectory> files;
      ProgressPrinter progress = ProgressPrinter::for_multiple_runs();
      MemorySink curve;
      std::vector<Sink*> sinks;
      if (is_primary()) {
        sinks = {&files.emplace(prepare_output_directory(directory, ExistingRun::overwrite)), &progress,
                 &curve};
      }
      candidate.runs.push_back(run.train(sinks, stop_flag()));
      if (is_primary()) warn(candidate.runs.back());
      if (candidate.runs.size() == 1) candidate.curve = curve.records();
    } catch (const RuntimeError& error) {
      fmt::print(stderr, "{} did not finish: {}\n", candidate.name, error.what());
    }
    return true;
  }

  const CompareFlags& flags_;
  RunOptions options_;
  std::optional<Grid> grid_;
  std::vector<ComparedMethod> candidates_;
  Workload workload_;             // initially for the first seed
  Workload one_worker_workload_;  // empty unless a candidate needs it
  std::string step_time_note_;
};

// Returns whether one mean loss is lower than another by two standard errors of their difference.
bool is_clearly_lower(const ComparedMethod& lower, const ComparedMethod& higher) {
  if (higher.runs.empty()) return !lower.runs.empty();
  if (lower.runs.size() < 2 || higher.runs.size() < 2) return false;  // the noise is unknown
  const auto variance_of_mean = [](const ComparedMethod& method) {
    return std::pow(method.loss().stddev, 2) / static_cast<double>(method.runs.size());
  };
  return higher.loss().mean - lower.loss().mean >
         2 * std::sqrt(variance_of_mean(lower) + variance_of_mean(higher));
}

// Returns the candidate whose loss is clearly lower than all others', or null.
const ComparedMethod* clear_winner(const std::vector<ComparedMethod>& candidates) {
  for (const ComparedMethod& candidate : candidates) {
    const auto is_beaten = [&](const ComparedMethod& other) {
      return &other == &candidate || is_clearly_lower(candidate, other);
    };
    if (std::ranges::all_of(candidates, is_beaten)) return &candidate;
  }
  return nullptr;
}

// Returns the settings of the first finished run with the most nodes. At least one run must have finished.
const RunInfo& cluster_info(const std::vector<ComparedMethod>& candidates) {
  const auto nodes = [](const ComparedMethod& candidate) {
    return candidate.runs.empty() ? 0 : candidate.runs.front().info.nodes;
  };
  return std::ranges::max_element(candidates, {}, nodes)->runs.front().info;
}

Json json_of(const TuningResult& tuned) {
  Json document = {{"value", tuned.value}, {"at_boundary", tuned.at_boundary}};
  for (const Trial& trial : tuned.trials) {
    Json trial_json = {{"value", trial.value}};
    set_if_finite(trial_json, "loss", trial.loss);
    document["trials"].push_back(trial_json);
  }
  return document;
}

// Returns the summary of the first seed, with loss and accuracy replaced by means over all seeds.
Json json_of(const ComparedMethod& candidate, const ComparedMethod& first) {
  Json entry = {{"method", candidate.name}};
  if (!candidate.runs.empty()) entry = tacit::to_json_value(candidate.runs.front());
  set_if_finite(entry, "loss", candidate.loss().mean);
  set_if_finite(entry, "accuracy", candidate.accuracy().mean);
  set_if_finite(entry, "speedup", candidate.speedup_over(first));
  entry["runs"] = candidate.runs.size();
  if (candidate.runs.size() > 1) {
    set_if_finite(entry, "loss_sd", candidate.loss().stddev);
    set_if_finite(entry, "accuracy_sd", candidate.accuracy().stddev);
  }
  if (candidate.tuned) entry["tuned"] = json_of(*candidate.tuned);
  entry["recipe_toml"] = print(candidate.recipe);
  return entry;
}

Json json_of(const std::vector<ComparedMethod>& candidates, const std::filesystem::path& directory) {
  const RunInfo& info = cluster_info(candidates);
  Json document = {{"output_dir", directory.string()},
                   {"task", info.task},
                   {"backend", info.backend},
                   {"nodes", info.nodes},
                   {"steps", info.steps}};
  for (const ComparedMethod& candidate : candidates)
    document["methods"].push_back(json_of(candidate, candidates.front()));
  if (const ComparedMethod* best = clear_winner(candidates)) document["best"] = best->name;
  return document;
}

// Plots loss against time, with one line per method.
Chart loss_chart(const std::vector<ComparedMethod>& candidates) {
  const RunInfo& info = cluster_info(candidates);
  Chart chart{fmt::format("{} on {} nodes", info.task, info.nodes),
              info.simulated_time ? "simulated time, s" : "time, s",
              "loss of the averaged model",
              true,
              {Panel{}}};
  for (const ComparedMethod& candidate : candidates) {
    if (candidate.runs.empty()) continue;
    Series series{candidate.name, {}, {}};
    for (const LogRecord& record : candidate.curve) {
      series.x.push_back(record.time_s);
      series.y.push_back(record.loss);
    }
    chart.panels.front().series.push_back(std::move(series));
  }
  return chart;
}

void print_table(const std::vector<ComparedMethod>& candidates, const CompareFlags& flags,
                 const std::string& step_time_note) {
  std::string time = flags.until.empty() ? "time s" : "s to " + flags.until;
  if (cluster_info(candidates).simulated_time) time = "simulated " + time;
  Table table{{"method", "loss", "accuracy", time, "MB sent/node"}, {}};
  if (!flags.until.empty()) table.header.push_back("speedup to " + flags.until);
  if (!flags.tune.empty()) table.header.push_back(parse_grid(flags.tune).key);
  for (const ComparedMethod& candidate : candidates) {
    const double speedup = candidate.speedup_over(candidates.front());
    const MeanStd megabytes = candidate.over_runs([](const Summary& run) { return run.last.bytes / 1e6; });
    table.rows.push_back({candidate.name, format_cell(candidate.loss()), format_cell(candidate.accuracy()),
                          format_cell(candidate.time().mean), format_cell(megabytes.mean)});
    if (!flags.until.empty())
      table.rows.back().push_back(std::isnan(speedup) ? "-" : fmt::format("{:.2f}x", speedup));
    if (candidate.tuned) table.rows.back().push_back(format_cell(candidate.tuned->value));
    table.rows.back().resize(table.header.size(), "-");
  }
  fmt::print("{}{}\n", print(table), step_time_note);
  if (candidates.size() < 2) return;
  if (const ComparedMethod* best = clear_winner(candidates)) {
    fmt::print("best loss: {} ({})\n", best->name, format_cell(best->loss()));
  } else if (flags.seeds > 1) {
    fmt::print("no method's loss is the lowest by more than the noise between seeds\n");
  } else {
    fmt::print("to see whether the losses differ by more than the noise, pass --seeds 3\n");
  }
}

void dry_run(const CompareFlags& flags) {
  auto documents = Json::array();
  for (const std::string& method : flags.methods) {
    const Recipe recipe = recipe_of(flags, method);
    const Workload cluster = make_workload(flags.task, resolve_backend(flags), {}, recipe.seed);
    if (!cluster.is_primary()) return;
    const Workload single = method == one_worker ? redistribute(cluster, 1, recipe.seed) : Workload{};
    const TaskRun run(method == one_worker ? single : cluster, method_name(method), recipe,
                      resolve_options(flags));
    warn(run.info);
    if (flags.json) {
      documents.push_back(dry_run_json(run));
    } else {
      print_dry_run(run);
      fmt::print("\n");
    }
  }
  if (flags.json) print_json(documents);
}

// Runs an experiment file. Flags may override only the run length, repetitions, backend and output.
void run_experiment_file(const CompareFlags& flags) {
  const CLI::App& app = *flags.app;
  const std::string& file = flags.methods.front();
  const std::set<std::string> allowed_flags = {"methods", "nodes", "steps", "seeds", "seed",
                                               "backend", "out",   "force", "json"};
  for (const CLI::Option* option : app.get_options()) {
    const std::string name = option->get_single_name();
    if (option->count() > 0 && !allowed_flags.contains(name)) {
      fail("compare: --{} cannot be used with an experiment file; set it in {}", name, file);
    }
  }
  experiments::ExperimentOptions options;
  if (flags.nodes) options.nodes = {static_cast<int>(*flags.nodes)};
  if (app.count("--steps") > 0) options.steps = flags.options.steps;
  if (app.count("--seeds") > 0) options.trials = flags.seeds;
  options.seed = resolve_recipe(flags, "parallel").seed;
  options.backend = flags.backend;
  run_experiment(experiments::parse_experiment(data::read_file(file, "experiment"), file), options,
                 method_name(file), flags);
}

void execute(const CompareFlags& flags) {
  if (flags.methods.size() == 1 && experiments::is_experiment(flags.methods.front()))
    return run_experiment_file(flags);
  if (flags.dry_run) return dry_run(flags);
  Comparison comparison(flags);
  if (!comparison.is_primary()) return void(comparison.run_all({}));
  const auto directory = flags.prepare_directory("compare");
  const std::vector<ComparedMethod>& candidates = comparison.run_all(directory);
  if (stop_flag().raised()) {
    return fmt::print(stderr, "stopped before all methods had run; partial results are in {}\n",
                      directory.string());
  }
  const auto document = json_of(candidates, directory);
  write_file(directory / "compare.svg", svg(loss_chart(candidates)));
  write_report(find_run_directories({directory.string()}), directory / "report.html");
  write_file(directory / "summary.json", dump_json(document, 2) + '\n');
  if (flags.json) return print_json(document);
  print_table(candidates, flags, comparison.step_time_note());
  fmt::print("results: {0}, report: {0}/report.html\n", directory.string());
}

}  // namespace

void add_compare_command(CLI::App& program) {
  auto [app, flags] = add_command<CompareFlags>(
      program, "compare", "Train several methods on the same data and compare them", execute);
  app.add_option(
         "methods", flags.methods,
         "Methods as for `tacit run --method`, and one-worker for a single node as a baseline; or one "
         "experiment file")
      ->capture_default_str();
  app.add_option("--tune", flags.tune,
                 "Tune one parameter of every method on the grid KEY=LOW..HIGHxCOUNT, such as lr=0.01..1x7");
  app.add_option("--seeds", flags.seeds, "Number of seeds; reports the mean and standard deviation")
      ->capture_default_str()
      ->check(at_least(1));
  add_run_flags(app, flags);
  flags.app = &app;
}

}  // namespace tacit::cli
