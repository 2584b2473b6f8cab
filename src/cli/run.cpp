#include "runner/run.h"

#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdlib>
#include <nlohmann/json.hpp>
#include <optional>

#include "base/error.h"
#include "base/system.h"
#include "base/text.h"
#include "cli/command.h"
#include "cli/dry_run.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "forecast/timing.h"
#include "method/adjust.h"
#include "report/live.h"
#include "report/record.h"
#include "report/report.h"
#include "session/checkpoint.h"
#include "session/json.h"
#include "runner/progress.h"
#include "session/run_folder.h"
#include "runner/table.h"
#include "world/tcp/membership.h"

namespace tacit::cli {
namespace {

struct TrainFlags : RunFlags {
  std::string method = "gossip-pga";
  std::string resume, init, serve, trace;
};

// Accumulates the rank stats of a run.
class Ledgers final : public Sink {
 public:
  void spent(const Spent& spent) override { all_.add(spent); }
  [[nodiscard]] const Spent& all() const { return all_; }

 private:
  Spent all_;
};

struct Outcome {
  Summary summary;
  std::optional<TimeBreakdown> breakdown;
  std::string timed;  // note on the step time, if it had to be measured first
};

nlohmann::ordered_json json_of(const TimeBreakdown& breakdown) {
  nlohmann::ordered_json document = {{"step_s", breakdown.step_s},
                                     {"computed_s", breakdown.computed_s},
                                     {"mixed_s", breakdown.mixed_s},
                                     {"waited_s", breakdown.waited_s},
                                     {"predicted_s", breakdown.foretold_s}};
  if (!breakdown.why.empty()) document["reason"] = breakdown.why;
  return document;
}

void report(const Outcome& outcome, const std::filesystem::path& folder, bool as_json) {
  const Summary& summary = outcome.summary;
  if (as_json) {
    auto document = tacit::json_of(summary);
    document["output_dir"] = folder.string();
    if (outcome.breakdown) document["step_time"] = json_of(*outcome.breakdown);
    fmt::print("{}\n", text_of(document, 2));
    return;
  }
  const Sample& last = summary.last;
  const char* time = summary.info.modelled_time ? "simulated s" : "time s";
  fmt::print("{}", print(Table{{"method", "steps", "loss", "accuracy", "averaged", "MB sent", time, "stop reason"},
                               {{summary.info.name, std::to_string(last.step), cell(last.loss),
                                 cell(last.accuracy), percent(averaged_share(last)), cell(last.bytes / 1e6),
                                 cell(last.time_s), name_of(summary.ending)}}}));
  fmt::print("{}", outcome.timed);
  if (summary.reached_step >= 0) {
    fmt::print("target reached at step {}, {} s\n", summary.reached_step, cell(summary.reached_s));
  }
  if (outcome.breakdown) fmt::print("{}\n", text_of(*outcome.breakdown));
  fmt::print("results: {0}, report: {0}/report.html\n", folder.string());
  if (summary.ending == Ending::stopped) {
    fmt::print("to resume, run the same command with --resume auto --out {}\n", shell_quoted(folder.string()));
  }
}

using Resumed = std::optional<Checkpoint>;

Resumed resumed_from(const TrainFlags& flags, World& world) {
  if (flags.resume == "auto" && flags.out.empty())
    fail("--resume auto requires --out, the directory of the run to resume");
  if (flags.dry_run && !world.simulated()) return std::nullopt;  // the other ranks may not be running
  if (world.joins()) return std::nullopt;                        // the job is already running
  const ExitOnSignal until_all_are_there;
  return resumed_checkpoint(world, flags.resume, flags.out);
}

std::filesystem::path folder_of(const TrainFlags& flags, const Recipe& recipe, const Resumed& from) {
  if (flags.out.empty()) return fresh_folder("runs", name_of_method(flags.method));
  if (from && from->is_of(flags.out)) {
    if (recipe_before(*from, recipe)) {
      fail("{} was written with a different recipe or seed; to resume from it with this one, use a different --out",
           flags.out);
    }
    forget_later(*from);
    return given_folder(flags.out, Earlier::go_on);
  }
  return given_folder(flags.out, flags.force ? Earlier::write_over : Earlier::respect);
}

// Removes stale checkpoints on a host without a shared file system, where they could be mistaken for this
// run's.
void clear_folder_elsewhere(const std::filesystem::path& folder, const TrainFlags& flags,
                            const Resumed& from) {
  if (from && from->is_of(folder)) return forget_later(*from);
  if (newest_checkpoint(folder)) given_folder(folder, flags.force ? Earlier::write_over : Earlier::respect);
}

struct Writing {
  std::filesystem::path folder;
  std::optional<long> goes_on;  // step at which a run in the same directory is resumed
  std::string serve;
};

// Trains with logging. The primary process writes and prints, either from the first step or after it takes
// over from a lost primary.
Outcome play_told(const Run& run, const std::optional<Cluster>& cluster, const Writing& writing) {
  const bool begins = run.world.first() == 0;
  const auto began = std::filesystem::file_time_type::clock::now();
  std::optional<Live> live;  // start before touching any file, since the port may be in use
  const auto serve = [&] {
    if (writing.serve.empty()) return;
    live.emplace(writing.serve, std::vector{writing.folder.string()});
    fmt::print(stderr, "live report: {}\n", live->url());
  };
  if (begins) serve();
  std::optional<RunFolder> files;
  Progress progress;
  Ledgers ledgers;
  std::vector<Sink*> sinks = {&progress, &ledgers};
  const auto speak = [&]() -> std::span<Sink* const> {
    sinks.push_back(
        &files.emplace(writing.folder, begins ? writing.goes_on : told_before(writing.folder, began)));
    try {
      if (!begins) serve();
    } catch (const Error& error) {
      fmt::print(stderr, "warning: the live report is no longer available: {}\n", error.what());
    }
    return sinks;
  };
  Outcome outcome{run.train(speak, stop_flag()), {}, {}};
  if (cluster && ledgers.all().steps_taken() > 0) {
    outcome.breakdown = break_down(run, *cluster, outcome.summary, ledgers.all());
  }
  return outcome;
}

// Returns the backend spec. Manually started ranks default to a majority quorum; external launchers stop the
// whole job on a failure.
std::string world_that_lasts(const TrainFlags& flags) {
  Spelled world = parse_spelled(world_of(flags));
  if (world.name == "tcp" && given_in_world(world, "rank") && !given_in_world(world, "min_ranks") &&
      !process_environment()("TACIT_MIN_RANKS"))
    set_in_world(world, "min_ranks", Value(std::int64_t{-1}));
  return print(world);
}

// Returns the stop reason if this run has already completed with at least `steps` steps, otherwise an empty
// string. A supervisor may restart processes without knowing that the run is complete.
std::string earlier_ending(const TrainFlags& flags, long steps) {
  const bool started_again = flags.resume == "auto" || process_environment()("TACIT_JOINS");
  if (!started_again || flags.force || flags.dry_run || !std::filesystem::exists(flags.out + "/run.jsonl"))
    return "";
  RunFile file(flags.out);
  file.read_on();
  const Record& run = file.record();
  const bool is_this = run.task == print(parse_spelled(flags.task)) &&
                       run.recipe == print(recipe_of(flags, flags.method)) && run.steps >= steps;
  return is_this && run.ending != "stopped" ? run.ending : "";
}

void tell_of_end(const TrainFlags& flags) {
  fmt::print(stderr, "the run in {} has already finished; use --force to start over\n", flags.out);
}

// `eviction_reason` is empty on the first attempt and set when this rank rejoins after an eviction.
void work(const TrainFlags& flags, const std::string& left_behind) {
  const std::string name = name_of_method(flags.method);
  const Recipe recipe = recipe_of(flags, flags.method);
  RunOptions options = options_of(flags);
  options.init = flags.init;
  if (!flags.trace.empty()) options.trace = parse_window(flags.trace);
  Workload workload = make_workload(flags.task, world_that_lasts(flags), {}, recipe.seed);
  if (!left_behind.empty() && !workload.world->joins())
    fail("{}; the job can no longer be reached", left_behind);
  const Resumed from = resumed_from(flags, *workload.world);
  if (from) options.resume = from->folder;
  std::optional<Run> run(std::in_place, workload, name, recipe, options);
  if (workload.speaks()) warn(run->info);
  if (flags.dry_run) return workload.speaks() ? print_plan(workload, *run, flags.json) : void();
  if (from && workload.world->broadcast(earlier_ending(flags, run->options.steps)) == "finished")
    return tell_of_end(flags);

  // Validate the directory before other ranks wait for this one, but clear it only after the rendezvous,
  // because they may still be using it.
  std::filesystem::path folder = workload.speaks() && !flags.force ? folder_of(flags, recipe, from) : "";
  const std::string timed = learn_step_time(workload, from ? from->step_ms : unknown);
  if (!timed.empty()) run.emplace(workload, name, recipe, options);  // the backend has been replaced
  {
    const ExitOnSignal until_all_are_there;
    run->meet();
    if (workload.speaks() && flags.force) folder = folder_of(flags, recipe, from);
    const std::string shared =
        workload.world->broadcast(workload.speaks() ? std::filesystem::absolute(folder).string() : "");
    run->options.folder = shared;
    if (!workload.speaks() && workload.world->keeps_files() && !workload.world->joins())
      clear_folder_elsewhere(shared, flags, from);
    if (!workload.speaks()) folder = shared;
  }
  const std::optional<Cluster> cluster = workload.world->joins() ? std::nullopt : look_at_cluster(workload);
  if (workload.speaks()) fmt::print(stderr, "{}", workload.world->table());
  const auto goes_on = from && from->is_of(folder) ? std::optional(from->step) : std::nullopt;
  Outcome outcome = play_told(*run, cluster, {folder, goes_on, flags.serve});
  if (outcome.summary.ending == Ending::left)
    return fmt::print(stderr, "left after step {}; the other ranks continue\n", outcome.summary.last.step);
  if (workload.speaks()) {
    outcome.timed = timed;
    warn(outcome.summary);
    report(outcome, folder, flags.json);
    write_report({folder}, folder / "report.html");  // last, since the disk may be full
  }
  // Exit with an error so that a supervisor restarts the unfinished run.
  if (outcome.summary.ending == Ending::stopped && caught_signal() == 0)
    fail(
        "stopped because another process of the job received a signal; to resume, restart all processes with --resume auto --out {}",
        shell_quoted(folder.string()));
}

// Rejoins the job after an eviction. Gives up after two evictions for the same reason within a minute, to
// stop disrupting the other ranks.
void work_and_rejoin(const TrainFlags& flags) {
  constexpr double soon_s = 60;
  for (std::string why;;) {
    const double began_s = seconds_now();
    try {
      return work(flags, why);
    } catch (const tcp::LeftBehind& news) {
      if (caught_signal() != 0 || (why == news.what() && seconds_now() - began_s < soon_s)) throw;
      why = news.what();
    }
    fmt::print(stderr, "{}; rejoining\n", why);
    setenv("TACIT_JOINS", "1", 1);  // as the launcher does for respawned ranks
  }
}

void work_unless_done(const TrainFlags& flags) {
  try {
    work_and_rejoin(flags);
  } catch (const Error&) {  // the rendezvous failed, or the directory holds a finished run
    const RunOptions options = options_of(flags);
    if (earlier_ending(flags, options.epochs > 0 ? 0 : options.steps).empty()) throw;
    tell_of_end(flags);
  }
}

}  // namespace

Command run_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("run", "Train with one method");
  auto flags = std::make_shared<TrainFlags>();
  app->add_option("--method", flags->method, "Recipe name (see tacit list recipes) or TOML file")->capture_default_str();
  app->add_option("--save-every", flags->options.save, "Steps between checkpoints; 0 saves only when the run is interrupted")
      ->capture_default_str()
      ->check(AtLeast(0));
  app->add_option("--keep-checkpoints", flags->options.keep, "Number of recent checkpoints to keep")
      ->capture_default_str()
      ->check(AtLeast(1));
  app->add_option(
      "--resume", flags->resume,
      "Run or checkpoint directory to resume from; auto resumes the run in --out if there is one");
  app->add_option("--init", flags->init, "Initialize the model from this safetensors file");
  app->add_option(
      "--serve", flags->serve,
      "Serve a live report on PORT, or on ADDRESS:PORT to allow remote access with a token");
  app->add_option("--trace", flags->trace,
                  "Write trace.json for a range of steps, such as 100..120");
  add_run_flags(*app, *flags);
  return {app, [flags] { work_unless_done(*flags); }};
}

}  // namespace tacit::cli
