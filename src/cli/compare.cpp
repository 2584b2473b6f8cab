#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

#include "cli/command.h"
#include "cli/dry_run.h"
#include "cli/flags.h"
#include "cli/reproduce.h"
#include "cli/signals.h"
#include "method/adjust.h"
#include "report/chart.h"
#include "report/report.h"
#include "session/checkpoint.h"
#include "session/draft.h"
#include "session/json.h"
#include "runner/progress.h"
#include "runner/run.h"
#include "session/run_folder.h"
#include "runner/table.h"
#include "runner/tuning.h"

namespace tacit::cli {
namespace {

struct ContestFlags : RunFlags {
  std::vector<std::string> methods = {"parallel", "local", "gossip", "gossip-pga"};
  std::string tune;
  long seeds = 1;
};

struct Contestant {
  std::string name;
  Recipe recipe;
  bool to_goal = false;  // whether the time to a goal is what counts
  std::optional<Tuned> tuned = {};
  std::vector<Summary> runs = {};  // one a seed; those that diverged are missing
  std::vector<Sample> curve = {};  // of the first of them

  template <class Get>
  [[nodiscard]] Spread over_runs(const Get& get) const {
    std::vector<double> values;
    for (const Summary& run : runs) values.push_back(get(run));
    return spread_of(values);
  }
  [[nodiscard]] Spread loss() const {
    return over_runs([](const Summary& run) { return run.last.loss; });
  }
  [[nodiscard]] Spread accuracy() const {
    return over_runs([](const Summary& run) { return run.last.accuracy; });
  }
  // To the goal where there is one, else of the whole run.
  [[nodiscard]] Spread time() const {
    return over_runs([this](const Summary& run) { return to_goal ? run.reached_s : run.last.time_s; });
  }
};

// Several methods on the same data: tuned where asked, repeated where asked.
class Contest {
 public:
  // Refuses what cannot run before anything is run.
  explicit Contest(const ContestFlags& flags) : flags_(flags), options_(options_of(flags)) {
    if (!flags.tune.empty()) grid_ = parse_grid(flags.tune);
    for (const std::string& method : flags.methods) {
      contestants_.push_back(
          {fresh_name(name_of_method(method)), recipe_of(flags, method), options_.until.has_value()});
      if (grid_) adjust(contestants_.back().recipe, grid_->key, grid_->low);
    }
    workload_ = make_workload(flags.task, world_of(flags), {}, contestants_.front().recipe.seed);
    if (workload_.world->joins())
      fail("compare: a process cannot join when others are under way; only `tacit run` can");
    for (const Contestant& one : contestants_) {
      const Run run(workload_, one.name, one.recipe, options_);
      if (speaks()) warn(run.info);
    }
  }

  // Whether this process is the one that writes and prints.
  [[nodiscard]] bool speaks() const { return workload_.speaks(); }
  // What a step took, where that had to be found out first; for the table.
  [[nodiscard]] const std::string& timed() const { return timed_; }

  // Plays everything, a folder for each method; cut short by a signal. Says on standard error how it goes.
  const std::vector<Contestant>& play(const std::filesystem::path& folder) {
    timed_ = learn_step_time(workload_);
    gather();
    for (long k = 0; k < flags_.seeds; ++k) {
      if (k > 0) {
        for (Contestant& one : contestants_) ++one.recipe.seed;
        draw_again(workload_, contestants_.front().recipe.seed);
      }
      for (Contestant& one : contestants_) {
        if (grid_ && k == 0) tune_one(one);
        const std::string seed = flags_.seeds > 1 ? fmt::format("seed-{}", one.recipe.seed) : "";
        if (!play_one(one, folder / one.name / seed)) return contestants_;
      }
    }
    const auto failed = [](const Contestant& one) { return one.runs.empty(); };
    if (std::all_of(contestants_.begin(), contestants_.end(), failed)) {
      fail("compare: no method finished its run");
    }
    return contestants_;
  }

 private:
  // A second method of the same name gets a number.
  [[nodiscard]] std::string fresh_name(const std::string& name) const {
    const auto count = std::count_if(contestants_.begin(), contestants_.end(),
                                     [&](const Contestant& one) { return name_of_method(one.name) == name; });
    return count == 0 ? name : fmt::format("{}-{}", name, count + 1);
  }

  void gather() const {
    const ExitOnSignal until_all_are_there;
    Run(workload_, contestants_.front().name, contestants_.front().recipe, options_).meet();
    if (speaks()) fmt::print(stderr, "{}", workload_.world->table());
  }

  // All processes go on, or none.
  [[nodiscard]] bool stopped(const Run& run) const {
    run.meet();
    return workload_.world->broadcast(stop_flag().raised() ? "stop" : "go on") == "stop";
  }

  void tune_one(Contestant& one) const {
    RunOptions quiet = options_;
    quiet.evaluate = 0;
    quiet.until.reset();  // losses are compared after the same number of steps
    one.tuned = tune(*grid_, [&](double value) {
      Recipe recipe = one.recipe;
      adjust(recipe, grid_->key, value);
      const Run run(workload_, one.name, recipe, quiet);
      if (stopped(run)) return unknown;
      double loss = unknown;
      try {
        loss = run.train(std::span<Sink* const>(), stop_flag()).last.loss;
      } catch (const Error& error) {
        fmt::print(stderr, "{}: {}\n", one.name, error.what());
      }
      if (speaks()) {
        fmt::print(stderr, "{:<16} {} = {:.4g}: loss {:.4g}\n", one.name, grid_->key, value, loss);
      }
      return loss;
    });
    adjust(one.recipe, grid_->key, one.tuned->value);
    if (!speaks()) return;
    fmt::print(stderr, "{:<16} best {} = {:.4g}{}{}\n", one.name, grid_->key, one.tuned->value,
               one.tuned->extended > 0 ? fmt::format(", grid extended by {}", one.tuned->extended) : "",
               one.tuned->on_edge ? "; still on the edge of the grid: start with a wider one" : "");
  }

  // False where a signal has come before it.
  bool play_one(Contestant& one, const std::filesystem::path& folder) const {
    const Run run(workload_, one.name, one.recipe, options_);
    if (stopped(run)) return false;
    try {
      if (speaks()) {
        play_told(run, one, folder);
      } else {
        one.runs.push_back(run.train(std::span<Sink* const>(), stop_flag()));
      }
    } catch (const Error& error) {
      fmt::print(stderr, "{} did not finish: {}\n", one.name, error.what());
    }
    return true;
  }

  static void play_told(const Run& run, Contestant& one, const std::filesystem::path& folder) {
    given_folder(folder, Earlier::write_over);
    RunFolder files(folder);
    Progress progress;
    Curve curve;
    Sink* const sinks[] = {&files, &progress, &curve};
    one.runs.push_back(run.train(sinks, stop_flag()));
    warn(one.runs.back());
    if (one.runs.size() == 1) one.curve = curve.samples();
  }

  const ContestFlags& flags_;
  RunOptions options_;
  std::optional<Grid> grid_;
  std::vector<Contestant> contestants_;
  Workload workload_;  // of the first seed
  std::string timed_;
};

// The contestant with the least loss; null where none has one.
const Contestant* best_of(const std::vector<Contestant>& all) {
  const Contestant* best = nullptr;
  for (const Contestant& one : all) {
    if (std::isnan(one.loss().mean)) continue;
    if (best == nullptr || one.loss().mean < best->loss().mean) best = &one;
  }
  return best;
}

nlohmann::ordered_json json_of(const Tuned& tuned) {
  nlohmann::ordered_json document = {{"value", tuned.value}, {"on_edge", tuned.on_edge}};
  for (const Trial& trial : tuned.trials) {
    nlohmann::ordered_json tried = {{"value", trial.value}};
    put(tried, "loss", trial.loss);
    document["trials"].push_back(tried);
  }
  return document;
}

// The summary row of the first seed, with means over all of them where they say more.
nlohmann::ordered_json json_of(const Contestant& one, const Contestant& first) {
  nlohmann::ordered_json entry = {{"method", one.name}};
  if (!one.runs.empty()) entry = tacit::json_of(one.runs.front());
  put(entry, "loss", one.loss().mean);
  put(entry, "accuracy", one.accuracy().mean);
  put(entry, "speed_up", first.time().mean / one.time().mean);
  entry["runs"] = one.runs.size();
  if (one.runs.size() > 1) {
    put(entry, "loss_sd", one.loss().deviation);
    put(entry, "accuracy_sd", one.accuracy().deviation);
  }
  if (one.tuned) entry["tuned"] = json_of(*one.tuned);
  entry["recipe_toml"] = print(one.recipe);
  return entry;
}

nlohmann::ordered_json json_of(const std::vector<Contestant>& all, const std::filesystem::path& folder) {
  nlohmann::ordered_json document = {{"folder", folder.string()}};
  for (const Contestant& one : all) {
    if (one.runs.empty()) continue;
    const RunInfo& info = one.runs.front().info;
    document.update(
        {{"task", info.task}, {"world", info.world}, {"nodes", info.nodes}, {"steps", info.steps}});
    break;
  }
  for (const Contestant& one : all) document["methods"].push_back(json_of(one, all.front()));
  if (const Contestant* best = best_of(all)) document["best"] = best->name;
  return document;
}

// Loss against time, a line a method.
Chart chart_of(const std::vector<Contestant>& all) {
  Chart chart{"", "", "loss of the average model", true, {Panel{}}};
  for (const Contestant& one : all) {
    if (one.runs.empty()) continue;
    const RunInfo& info = one.runs.front().info;
    chart.title = fmt::format("{} on {} nodes", info.task, info.nodes);
    chart.x_label = info.modelled_time ? "modelled time, s" : "time, s";
    Series series{one.name, {}, {}};
    for (const Sample& sample : one.curve) {
      series.x.push_back(sample.time_s);
      series.y.push_back(sample.loss);
    }
    chart.panels.front().series.push_back(std::move(series));
  }
  return chart;
}

void print_table(const std::vector<Contestant>& all, const ContestFlags& flags, const std::string& timed) {
  const bool modelled = std::any_of(all.begin(), all.end(), [](const Contestant& one) {
    return !one.runs.empty() && one.runs.front().info.modelled_time;
  });
  std::string time = flags.until.empty() ? "time s" : "s to " + flags.until;
  if (modelled) time = "modelled " + time;
  Table table{{"method", "loss", "accuracy", "averaged", "MB sent/node", time, "speed-up"}, {}};
  if (!flags.tune.empty()) table.header.push_back(parse_grid(flags.tune).key);
  for (const Contestant& one : all) {
    const double speed_up = all.front().time().mean / one.time().mean;
    const Spread averaged = one.over_runs([](const Summary& run) { return averaged_share(run.last); });
    const Spread megabytes = one.over_runs([](const Summary& run) { return run.last.bytes / 1e6; });
    table.rows.push_back({one.name, cell(one.loss()), cell(one.accuracy()), percent(averaged.mean),
                          cell(megabytes.mean), cell(one.time().mean),
                          std::isnan(speed_up) ? "-" : fmt::format("{:.2f}x", speed_up)});
    if (one.tuned) table.rows.back().push_back(cell(one.tuned->value));
    table.rows.back().resize(table.header.size(), "-");
  }
  fmt::print("{}{}\n", print(table), timed);
  if (const Contestant* best = best_of(all)) {
    fmt::print("best loss: {} ({}), {:.2f}x the speed of {}\n", best->name, cell(best->loss()),
               all.front().time().mean / best->time().mean, all.front().name);
  }
}

void plan(const ContestFlags& flags) {
  auto documents = nlohmann::ordered_json::array();
  for (const std::string& method : flags.methods) {
    const Recipe recipe = recipe_of(flags, method);
    const Workload workload = make_workload(flags.task, world_of(flags), {}, recipe.seed);
    if (!workload.speaks()) return;
    const Run run(workload, name_of_method(method), recipe, options_of(flags));
    warn(run.info);
    if (flags.json) {
      documents.push_back(plan_json(workload, run));
    } else {
      print_plan(workload, run, false);
      fmt::print("\n");
    }
  }
  if (flags.json) fmt::print("{}\n", text_of(documents, 2));
}

void work(const ContestFlags& flags) {
  if (flags.dry_run) return plan(flags);
  Contest contest(flags);
  if (!contest.speaks()) return void(contest.play({}));
  const auto folder = flags.out.empty()
                          ? fresh_folder("runs", "compare")
                          : given_folder(flags.out, flags.force ? Earlier::write_over : Earlier::respect);
  const std::vector<Contestant>& all = contest.play(folder);
  if (stop_flag().raised()) {
    return fmt::print(stderr, "stopped before all methods had run; what there is lies under {}\n",
                      folder.string());
  }
  const auto document = json_of(all, folder);
  write_file(folder / "compare.svg", svg(chart_of(all)));
  write_report(run_folders({folder.string()}), folder / "report.html");
  write_file(folder / "summary.json", text_of(document, 2) + '\n');
  if (flags.json) return fmt::print("{}\n", text_of(document, 2));
  print_table(all, flags, contest.timed());
  fmt::print("written to {0}, drawn in {0}/report.html\n", folder.string());
}

// A file of rows says all but how long, how often and where they are played.
void play_file(const CLI::App& app, const ContestFlags& flags) {
  const std::string& file = flags.methods.front();
  const std::vector<std::string> open = {"methods", "nodes", "steps", "seeds", "seed",
                                         "world",   "out",   "force", "json"};
  for (const CLI::Option* option : app.get_options()) {
    const std::string name = option->get_single_name();
    if (option->count() > 0 && std::find(open.begin(), open.end(), name) == open.end()) {
      fail("compare: --{} belongs into {}, which says what is trained", name, file);
    }
  }
  study::Choices choices;
  if (flags.nodes) choices.nodes = {static_cast<int>(*flags.nodes)};
  if (app.count("--steps") > 0) choices.steps = flags.options.steps;
  if (app.count("--seeds") > 0) choices.trials = flags.seeds;
  choices.seed = recipe_of(flags, "parallel").seed;
  choices.world = flags.world;
  play_experiment(study::parse_experiment(read_file(file), file), choices,
                  {name_of_method(file), flags.out, flags.force, flags.json});
}

}  // namespace

Command compare_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("compare", "train with several methods on the same data");
  auto flags = std::make_shared<ContestFlags>();
  app->add_option("methods", flags->methods,
                  "names (tacit list recipes) or files.toml; or one file with rows, an experiment")
      ->capture_default_str();
  app->add_option(
      "--tune", flags->tune,
      "search one number for every method on the same grid, KEY=LOW..HIGHxCOUNT, as in rate=0.01..1x7");
  app->add_option("--seeds", flags->seeds, "repetitions with other seeds, for a mean and a deviation")
      ->capture_default_str()
      ->check(AtLeast(1));
  add_run_flags(*app, *flags);
  return {app, [app, flags] {
            const bool rows = flags->methods.size() == 1 && study::is_experiment(flags->methods.front());
            rows ? play_file(*app, *flags) : work(*flags);
          }};
}

}  // namespace tacit::cli
