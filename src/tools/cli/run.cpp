#include "runner/run.h"

#include <fmt/core.h>

#include <cstdlib>
#include <optional>

#include "backends/identity.h"
#include "backends/tcp/membership/membership.h"
#include "base/error.h"
#include "base/system.h"
#include "base/text.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "files/json.h"
#include "files/run_directory.h"
#include "planner/network_benchmark.h"
#include "planner/timing.h"
#include "report/live.h"
#include "report/report.h"
#include "report/run_log.h"
#include "runner/checkpoint.h"
#include "runner/progress.h"
#include "runner/table.h"
#include "simulator/backends.h"

namespace tacit::cli {
namespace {

struct TrainFlags : RunFlags {
  std::string method = "gossip-pga";
  std::string resume, init, serve, trace;
};

// Accumulates the rank stats of a run.
struct RankStatsCollector final : Sink {
  void on_rank_stats(const RankStats& stats) override { total.add(stats); }

  RankStats total;
};

struct Outcome {
  Summary summary;
  std::optional<TimeBreakdown> breakdown;
};

Json json_of(const TimeBreakdown& breakdown) {
  Json document = {{"step_s", breakdown.step_s},
                   {"computed_s", breakdown.computed_s},
                   {"mixed_s", breakdown.mixed_s},
                   {"waited_s", breakdown.waited_s},
                   {"predicted_s", breakdown.predicted_s}};
  if (!breakdown.reason.empty()) document["reason"] = breakdown.reason;
  return document;
}

void print_outcome(const Outcome& outcome, const std::string& step_time_note,
                   const std::filesystem::path& directory, bool as_json) {
  const Summary& summary = outcome.summary;
  if (as_json) {
    auto document = tacit::to_json_value(summary);
    document["output_dir"] = directory.string();
    if (outcome.breakdown) document["step_time"] = json_of(*outcome.breakdown);
    return print_json(document);
  }
  const LogRecord& last = summary.last;
  const char* time = summary.info.simulated_time ? "simulated s" : "time s";
  fmt::print("{}",
             print(Table{
                 {"method", "steps", "loss", "accuracy", "averaged", "MB sent", time, "stop reason"},
                 {{summary.info.name, std::to_string(last.step), format_cell(last.loss),
                   format_cell(last.accuracy), format_percent(averaged_fraction(last)),
                   format_cell(last.bytes / 1e6), format_cell(last.time_s), name_of(summary.stop_reason)}}}));
  fmt::print("{}", step_time_note);
  if (summary.reached_step >= 0) {
    fmt::print("target reached at step {}, {} s\n", summary.reached_step, format_cell(summary.reached_s));
  }
  if (outcome.breakdown) fmt::print("{}\n", text_of(*outcome.breakdown));
  fmt::print("results: {0}, report: {0}/report.html\n", directory.string());
  if (summary.stop_reason == StopReason::stopped) {
    fmt::print("to resume, run the same command with --resume auto --out {}\n",
               shell_quote(directory.string()));
  }
}

using Resumed = std::optional<Checkpoint>;

Resumed find_resume_checkpoint(const TrainFlags& flags, Backend& backend) {
  if (flags.resume == "auto" && flags.out.empty())
    fail("--resume auto requires --out, the directory of the run to resume");
  if (flags.dry_run && !backend.simulated()) return std::nullopt;  // the other ranks may not be running
  if (backend.is_joining()) return std::nullopt;                   // the job is already running
  const ExitOnSignal exit_on_signal;
  return checkpoint_to_resume(backend, flags.resume, flags.out);
}

std::filesystem::path output_directory(const TrainFlags& flags, const Recipe& recipe,
                                       const Resumed& checkpoint) {
  if (flags.out.empty() || !checkpoint || !checkpoint->belongs_to(flags.out))
    return flags.prepare_directory(directory_name(method_name(flags.method)));
  if (saved_recipe_if_different(*checkpoint, recipe)) {
    fail(
        "{} was written with a different recipe or seed; to resume from it with this one, use a different "
        "--out",
        flags.out);
  }
  remove_later_checkpoints(*checkpoint);
  return prepare_output_directory(flags.out, ExistingRun::resume);
}

// Removes stale checkpoints on a host without a shared file system, where they could be mistaken for this
// run's.
void clear_remote_directory(const std::filesystem::path& directory, const TrainFlags& flags,
                            const Resumed& checkpoint) {
  if (checkpoint && checkpoint->belongs_to(directory)) return remove_later_checkpoints(*checkpoint);
  if (newest_checkpoint(directory)) prepare_output_directory(directory, flags.existing_run());
}

struct LoggingOptions {
  std::filesystem::path directory;
  std::optional<long> resume_step;  // step at which a run in the same directory is resumed
  std::string serve;
};

// Returns the simulated cluster, or measures the real one in a few tens of milliseconds. All processes must
// call this. Returns nullopt for a single node and on all but the primary process.
std::optional<Cluster> probe_cluster(const Workload& workload) {
  if (workload.nodes < 2) return std::nullopt;
  if (workload.backend->simulated()) {
    Args args(workload.backend_spec);
    return Cluster{parse_sim_settings(args)};
  }
  const NetworkProfile profile = benchmark_network(*workload.backend, {.min_bytes = 1 << 12,
                                                                       .max_bytes = 1 << 18,
                                                                       .iterations = 3,
                                                                       .seconds = 0.3,
                                                                       .topologies = {"none"},
                                                                       .edges = false});
  // A slow network may leave too few sizes to fit a line.
  if (!workload.is_primary() || profile.operations.front().sizes.size() < 2) return std::nullopt;
  Cluster cluster;
  cluster.backend.nodes = workload.backend->nodes();
  cluster.backend.network = to_network_model(profile);
  cluster.overlap_gradients =
      workload.backend_spec.name == "tcp" && workload.task->reports_gradient_progress();
  return cluster;
}

// Trains with logging. The primary process writes and prints, either from the first step or after it takes
// over from a lost primary.
Outcome train_with_logging(const TaskRun& run, const std::optional<Cluster>& cluster,
                           const LoggingOptions& logging) {
  const bool starts_as_primary = run.backend.first_rank() == 0;
  const auto start_time = std::filesystem::file_time_type::clock::now();
  std::optional<LiveReport> live;  // start before touching any file, since the port may be in use
  const auto serve = [&] {
    if (logging.serve.empty()) return;
    live.emplace(logging.serve, std::vector{logging.directory.string()});
    fmt::print(stderr, "live report: {}\n", live->url());
  };
  if (starts_as_primary) serve();
  std::optional<RunDirectory> files;
  ProgressPrinter progress;
  RankStatsCollector collector;
  std::vector<Sink*> sinks = {&progress, &collector};
  const auto become_primary = [&]() -> std::span<Sink* const> {
    sinks.push_back(&files.emplace(logging.directory, starts_as_primary
                                                          ? logging.resume_step
                                                          : last_logged_step(logging.directory, start_time)));
    try {
      if (!starts_as_primary) serve();
    } catch (const RuntimeError& error) {
      fmt::print(stderr, "warning: the live report is no longer available: {}\n", error.what());
    }
    return sinks;
  };
  Outcome outcome{run.train(become_primary, stop_flag()), {}};
  if (cluster && collector.total.num_steps() > 0) {
    outcome.breakdown = time_breakdown(run, *cluster, outcome.summary, collector.total);
  }
  return outcome;
}

// Returns the backend spec. Manually started ranks default to a majority quorum; external launchers stop the
// whole job on a failure.
std::string fault_tolerant_backend(const TrainFlags& flags) {
  ParsedSpec backend = parse_spec(resolve_backend(flags));
  if (backend.name == "tcp" && backends().has_argument(backend, "rank") &&
      !backends().has_argument(backend, "min_ranks") && !process_environment()("TACIT_MIN_RANKS"))
    backends().set_argument(backend, "min_ranks", Value(std::int64_t{-1}));
  return print(backend);
}

// Returns the stop reason if this run has already completed with at least `steps` steps, otherwise an empty
// string. A supervisor may restart processes without knowing that the run is complete.
std::string previous_stop_reason(const TrainFlags& flags, long steps) {
  const bool restarted = flags.resume == "auto" || process_environment()("TACIT_JOINS");
  if (!restarted || flags.force || flags.dry_run || !std::filesystem::exists(flags.out + "/run.jsonl"))
    return "";
  RunLogReader file(flags.out);
  file.read_new_records();
  const RunLog& run = file.log();
  const bool same_run = run.task == print(parse_spec(flags.task)) &&
                        run.recipe == print(resolve_recipe(flags, flags.method)) && run.steps >= steps;
  return same_run && run.stop_reason != "stopped" ? run.stop_reason : "";
}

void print_already_finished(const TrainFlags& flags) {
  fmt::print(stderr, "the run in {} has already finished; use --force to start over\n", flags.out);
}

// `eviction_reason` is empty on the first attempt and set when this rank rejoins after an eviction.
void train_once(const TrainFlags& flags, const std::string& eviction_reason) {
  const std::string name = method_name(flags.method);
  const Recipe recipe = resolve_recipe(flags, flags.method);
  RunOptions options = resolve_options(flags);
  options.init = flags.init;
  if (!flags.trace.empty()) options.trace = parse_step_range(flags.trace);
  Workload workload = make_workload(flags.task, fault_tolerant_backend(flags), {}, recipe.seed);
  if (!eviction_reason.empty() && !workload.backend->is_joining())
    fail("{}; the job can no longer be reached", eviction_reason);
  const Resumed checkpoint = find_resume_checkpoint(flags, *workload.backend);
  if (checkpoint) options.resume = checkpoint->directory;
  std::optional<TaskRun> run(std::in_place, workload, name, recipe, options);
  if (workload.is_primary()) warn(run->info);
  if (flags.dry_run && !workload.is_primary()) return;
  if (flags.dry_run) return flags.json ? print_json(dry_run_json(*run)) : print_dry_run(*run);
  if (checkpoint &&
      workload.backend->broadcast(previous_stop_reason(flags, run->options.steps)) == "finished")
    return print_already_finished(flags);

  // Validate the directory before other ranks wait for this one, but clear it only after the rendezvous,
  // because they may still be using it.
  std::filesystem::path directory =
      workload.is_primary() && !flags.force ? output_directory(flags, recipe, checkpoint) : "";
  const std::string step_time_note =
      calibrate_step_time(workload, checkpoint ? checkpoint->step_ms : unknown);
  if (!step_time_note.empty()) run.emplace(workload, name, recipe, options);  // the backend has been replaced
  {
    const ExitOnSignal exit_on_signal;
    run->rendezvous();
    if (workload.is_primary() && flags.force) directory = output_directory(flags, recipe, checkpoint);
    const std::string shared = workload.backend->broadcast(
        workload.is_primary() ? std::filesystem::absolute(directory).string() : "");
    run->options.output_dir = shared;
    if (!workload.is_primary() && workload.backend->writes_host_files() && !workload.backend->is_joining())
      clear_remote_directory(shared, flags, checkpoint);
    if (!workload.is_primary()) directory = shared;
  }
  const std::optional<Cluster> cluster =
      workload.backend->is_joining() ? std::nullopt : probe_cluster(workload);
  if (workload.is_primary()) fmt::print(stderr, "{}", format_members(workload.backend->processes()));
  const auto resume_step =
      checkpoint && checkpoint->belongs_to(directory) ? std::optional(checkpoint->step) : std::nullopt;
  const Outcome outcome = train_with_logging(*run, cluster, {directory, resume_step, flags.serve});
  if (outcome.summary.stop_reason == StopReason::left)
    return fmt::print(stderr, "left after step {}; the other ranks continue\n", outcome.summary.last.step);
  if (workload.is_primary()) {
    warn(outcome.summary);
    print_outcome(outcome, step_time_note, directory, flags.json);
    write_report({directory}, directory / "report.html");  // last, since the disk may be full
  }
  // Exit with an error so that a supervisor restarts the unfinished run.
  if (outcome.summary.stop_reason == StopReason::stopped && caught_signal() == 0)
    fail(
        "stopped because another process of the job received a signal; to resume, restart all processes with "
        "--resume auto --out {}",
        shell_quote(directory.string()));
}

// Rejoins the job after an eviction. Gives up after two evictions for the same reason within a minute, to
// stop disrupting the other ranks.
void train_and_rejoin(const TrainFlags& flags) {
  constexpr double retry_window_s = 60;
  for (std::string reason;;) {
    const double start_s = monotonic_seconds();
    try {
      return train_once(flags, reason);
    } catch (const tcp::LeftBehind& eviction) {
      if (caught_signal() != 0 ||
          (reason == eviction.what() && monotonic_seconds() - start_s < retry_window_s))
        throw;
      reason = eviction.what();
    }
    fmt::print(stderr, "{}; rejoining\n", reason);
    setenv("TACIT_JOINS", "1", 1);  // as the launcher does for respawned ranks
  }
}

void execute(const TrainFlags& flags) {
  try {
    train_and_rejoin(flags);
  } catch (const RuntimeError&) {  // the rendezvous failed, or the directory holds a finished run
    const RunOptions options = resolve_options(flags);
    if (previous_stop_reason(flags, options.epochs > 0 ? 0 : options.steps).empty()) throw;
    print_already_finished(flags);
  }
}

}  // namespace

void add_run_command(CLI::App& program) {
  auto [app, flags] = add_command<TrainFlags>(program, "run", "Train with one method", execute);
  app.add_option("--method", flags.method, method_help)->capture_default_str();
  app.add_option("--save-every", flags.options.save_every,
                 "Steps between checkpoints; 0 saves only when the run is interrupted")
      ->capture_default_str()
      ->check(at_least(0));
  app.add_option("--keep-checkpoints", flags.options.keep_checkpoints, "Number of recent checkpoints to keep")
      ->capture_default_str()
      ->check(at_least(1));
  app.add_option("--resume", flags.resume,
                 "Run or checkpoint directory to resume from; auto resumes the run in --out if there is one");
  app.add_option("--init", flags.init, "Initialize the model from this safetensors file");
  app.add_option("--serve", flags.serve,
                 "Serve a live report on PORT, or on ADDRESS:PORT to allow remote access with a token");
  app.add_option("--trace", flags.trace, "Write trace.json for a range of steps, such as 100..120");
  add_run_flags(app, flags);
}

}  // namespace tacit::cli
