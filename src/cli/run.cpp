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

// Where all the time went.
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
  std::string timed;  // what a step took, where that had to be found out first
};

nlohmann::ordered_json json_of(const TimeBreakdown& breakdown) {
  nlohmann::ordered_json document = {{"step_s", breakdown.step_s},
                                     {"computed_s", breakdown.computed_s},
                                     {"mixed_s", breakdown.mixed_s},
                                     {"waited_s", breakdown.waited_s},
                                     {"foretold_s", breakdown.foretold_s}};
  if (!breakdown.why.empty()) document["why"] = breakdown.why;
  return document;
}

void report(const Outcome& outcome, const std::filesystem::path& folder, bool as_json) {
  const Summary& summary = outcome.summary;
  if (as_json) {
    auto document = tacit::json_of(summary);
    document["folder"] = folder.string();
    if (outcome.breakdown) document["a_step"] = json_of(*outcome.breakdown);
    fmt::print("{}\n", text_of(document, 2));
    return;
  }
  const Sample& last = summary.last;
  const char* time = summary.info.modelled_time ? "modelled s" : "time s";
  fmt::print("{}", print(Table{{"method", "steps", "loss", "accuracy", "averaged", "MB sent", time, "ending"},
                               {{summary.info.name, std::to_string(last.step), cell(last.loss),
                                 cell(last.accuracy), percent(averaged_share(last)), cell(last.bytes / 1e6),
                                 cell(last.time_s), name_of(summary.ending)}}}));
  fmt::print("{}", outcome.timed);
  if (summary.reached_step >= 0) {
    fmt::print("goal met at step {}, {} s\n", summary.reached_step, cell(summary.reached_s));
  }
  if (outcome.breakdown) fmt::print("{}\n", text_of(*outcome.breakdown));
  fmt::print("written to {0}, drawn in {0}/report.html\n", folder.string());
  if (summary.ending == Ending::stopped) {
    fmt::print("to go on, run the same with --resume auto --out {}\n", shell_quoted(folder.string()));
  }
}

using Resumed = std::optional<Checkpoint>;

Resumed resumed_from(const TrainFlags& flags, World& world) {
  if (flags.resume == "auto" && flags.out.empty())
    fail("--resume auto needs --out, the folder of the run to go on with");
  if (flags.dry_run && !world.simulated()) return std::nullopt;  // the others may not be there
  if (world.joins()) return std::nullopt;                        // they are under way
  const ExitOnSignal until_all_are_there;
  return resumed_checkpoint(world, flags.resume, flags.out);
}

std::filesystem::path folder_of(const TrainFlags& flags, const Recipe& recipe, const Resumed& from) {
  if (flags.out.empty()) return fresh_folder("runs", name_of_method(flags.method));
  if (from && from->is_of(flags.out)) {
    if (recipe_before(*from, recipe)) {
      fail("{} was made with another recipe or seed; to go on from it with this one give another --out",
           flags.out);
    }
    forget_later(*from);
    return given_folder(flags.out, Earlier::go_on);
  }
  return given_folder(flags.out, flags.force ? Earlier::write_over : Earlier::respect);
}

// On a host whose disk is its own, checkpoints of an earlier run would be taken for this one's.
void clear_folder_elsewhere(const std::filesystem::path& folder, const TrainFlags& flags,
                            const Resumed& from) {
  if (from && from->is_of(folder)) return forget_later(*from);
  if (newest_checkpoint(folder)) given_folder(folder, flags.force ? Earlier::write_over : Earlier::respect);
}

struct Writing {
  std::filesystem::path folder;
  std::optional<long> goes_on;  // from that step of a run in the same folder
  std::string serve;
};

// The process that speaks for all writes and prints: from the first step on, or once the one before it is
// lost.
Outcome play_told(const Run& run, const std::optional<Cluster>& cluster, const Writing& writing) {
  const bool begins = run.world.first() == 0;
  const auto began = std::filesystem::file_time_type::clock::now();
  std::optional<Live> live;  // before any file is touched: its port may be taken
  const auto serve = [&] {
    if (writing.serve.empty()) return;
    live.emplace(writing.serve, std::vector{writing.folder.string()});
    fmt::print(stderr, "to be seen at {}\n", live->url());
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
      fmt::print(stderr, "warning: the page of this run has ended: {}\n", error.what());
    }
    return sinks;
  };
  Outcome outcome{run.train(speak, stop_flag()), {}, {}};
  if (cluster && ledgers.all().steps_taken() > 0) {
    outcome.breakdown = break_down(run, *cluster, outcome.summary, ledgers.all());
  }
  return outcome;
}

// Processes that were started by hand go on without those that are lost; other launchers end them all.
std::string world_that_lasts(const TrainFlags& flags) {
  Spelled world = parse_spelled(world_of(flags));
  if (world.name == "tcp" && given_in_world(world, "rank") && !given_in_world(world, "least") &&
      !process_environment()("TACIT_LEAST"))
    set_in_world(world, "least", Value(std::int64_t{-1}));
  return print(world);
}

// Whoever starts processes again may not know that the run has ended, and was one of so many steps or more.
// Returns how it has; empty where it has not.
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
  fmt::print(stderr, "the run in {} has come to its end; --force begins it anew\n", flags.out);
}

// `left_behind`: why this process is to join a job that it has been a member of; empty at first.
void work(const TrainFlags& flags, const std::string& left_behind) {
  const std::string name = name_of_method(flags.method);
  const Recipe recipe = recipe_of(flags, flags.method);
  RunOptions options = options_of(flags);
  options.init = flags.init;
  if (!flags.trace.empty()) options.trace = parse_window(flags.trace);
  Workload workload = make_workload(flags.task, world_that_lasts(flags), {}, recipe.seed);
  if (!left_behind.empty() && !workload.world->joins())
    fail("{}; they are not to be found any more", left_behind);
  const Resumed from = resumed_from(flags, *workload.world);
  if (from) options.resume = from->folder;
  std::optional<Run> run(std::in_place, workload, name, recipe, options);
  if (workload.speaks()) warn(run->info);
  if (flags.dry_run) return workload.speaks() ? print_plan(workload, *run, flags.json) : void();
  if (from && workload.world->broadcast(earlier_ending(flags, run->options.steps)) == "finished")
    return tell_of_end(flags);

  // It is refused before others wait for it, but cleared only when they have come: they may be at work in it.
  std::filesystem::path folder = workload.speaks() && !flags.force ? folder_of(flags, recipe, from) : "";
  const std::string timed = learn_step_time(workload, from ? from->step_ms : unknown);
  if (!timed.empty()) run.emplace(workload, name, recipe, options);  // in a world of its own by now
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
    return fmt::print(stderr, "left after step {}; the others go on\n", outcome.summary.last.step);
  if (workload.speaks()) {
    outcome.timed = timed;
    warn(outcome.summary);
    report(outcome, folder, flags.json);
    write_report({folder}, folder / "report.html");  // last, since it may find no room
  }
  // Whoever starts processes again is to know that this one was not done.
  if (outcome.summary.ending == Ending::stopped && caught_signal() == 0)
    fail(
        "stopped, because another process of the job was told to end; to go on, start all again with "
        "--resume "
        "auto --out {}",
        shell_quoted(folder.string()));
}

// Who is left behind for the same reason twice within a minute would only keep disturbing the others.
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
    fmt::print(stderr, "{}; it joins them again\n", why);
    setenv("TACIT_JOINS", "1", 1);  // as a launcher says it to those that it starts again
  }
}

void work_unless_done(const TrainFlags& flags) {
  try {
    work_and_rejoin(flags);
  } catch (const Error&) {  // nobody else came, or its folder is full
    const RunOptions options = options_of(flags);
    if (earlier_ending(flags, options.epochs > 0 ? 0 : options.steps).empty()) throw;
    tell_of_end(flags);
  }
}

}  // namespace

Command run_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("run", "train with one method");
  auto flags = std::make_shared<TrainFlags>();
  app->add_option("--method", flags->method, "name (tacit list recipes) or file.toml")->capture_default_str();
  app->add_option("--save", flags->options.save, "steps between checkpoints; 0: only one where it is stopped")
      ->capture_default_str()
      ->check(AtLeast(0));
  app->add_option("--keep", flags->options.keep, "checkpoints to keep, the newest")
      ->capture_default_str()
      ->check(AtLeast(1));
  app->add_option(
      "--resume", flags->resume,
      "folder of a run or of one checkpoint, to go on from; auto: with the run in --out, if there is one");
  app->add_option("--init", flags->init, "start from the model in this file (safetensors)");
  app->add_option(
      "--serve", flags->serve,
      "show the run while it goes on: PORT, or ADDRESS:PORT for other machines, who then need a token");
  app->add_option("--trace", flags->trace,
                  "first and last step, as in 100..120, of which to write trace.json");
  add_run_flags(*app, *flags);
  return {app, [flags] { work_unless_done(*flags); }};
}

}  // namespace tacit::cli
