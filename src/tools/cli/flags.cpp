#include "cli/flags.h"

#include <algorithm>
#include <cmath>

#include "base/error.h"
#include "base/text.h"
#include "files/host.h"
#include "runner/adjust.h"
#include "simulator/backends.h"

namespace tacit::cli {
namespace {

// The other keys define the method, so only its name may change them.
void add_recipe_flags(CLI::App& app, RunFlags& flags) {
  const std::string group = "Optimizer and seed (for all methods; the defaults apply if a method sets none)";
  const std::map<std::string_view, std::string> names = {
      {"inner", "--inner"}, {"lr_scale", "--lr-scale"}, {"seed", "--seed"}};
  for (const RecipeKey& key : recipe_keys()) {
    if (!names.contains(key.name)) continue;
    app.add_option_function<std::string>(
           names.at(key.name),
           [&flags, &key](const std::string& text) { flags.recipe[std::string(key.name)] = text; },
           std::string(key.help))
        ->default_str(get(Recipe{}, key))
        ->group(group);
  }
  app.add_option("--lr", flags.lr, "Learning rate of the inner optimizer")->group(group);
}

// Returns the finite number in `text`, or NaN.
double finite_number(const std::string& text) {
  double value = 0;
  return CLI::detail::lexical_cast(text, value) && std::isfinite(value) ? value : unknown;
}

bool is_single_process(const ParsedSpec& backend) {
  return backend.name == "sim" || backend.name == "threads";
}

// Returns the links and the step time of a run, if they are known before it starts.
std::optional<Cluster> known_cluster(const TaskRun& run) {
  if (!run.backend.simulated()) return std::nullopt;
  const ParsedSpec backend = parse_spec(run.info.backend);
  Args args(backend);
  const SimSettings cluster = parse_sim_settings(args);
  const bool is_calibrated =
      run.task.reports_gradient_progress() && !backends().has_argument(backend, "step_ms");
  return cluster.compute.measured || is_calibrated ? std::nullopt : std::optional(Cluster{cluster});
}

struct DryRun {
  Footprint cost;
  bool knows_traffic;
};

DryRun predict_run(const TaskRun& run) {
  const std::optional<Cluster> cluster = known_cluster(run);
  return {footprint(run.method, run.task.layout(), run.horizon(), cluster ? &*cluster : nullptr),
          cluster || !run.method.schedule->adapts_to_link};
}

void print_traffic(const Footprint& cost, const ScheduleConfig& schedule) {
  fmt::print("messages/step/node  {}\n", format_cell(cost.messages_per_step));
  fmt::print("bytes/step/node     {}\n", format_cell(cost.bytes_per_step, 6));
  if (cost.message) return fmt::print("on this link        {}\n\n", choice_text(cost));
  fmt::print("period              {}{}\n\n",
             cost.period > 0 ? std::to_string(cost.period) : "no global averages",
             schedule.is_adaptive ? " (initial value; assumed constant in this estimate)" : "");
}

}  // namespace

CLI::Validator at_least(long minimum) {
  const auto check = [minimum](const std::string& text) {
    const bool valid = finite_number(text) >= static_cast<double>(minimum);
    return valid ? "" : fmt::format("must be a number of at least {}, got {}", minimum, text);
  };
  return {check, fmt::format(">={}", minimum)};
}

CLI::Validator above_zero() {
  const auto check = [](const std::string& text) {
    return finite_number(text) > 0 ? "" : "must be a number above 0, got " + text;
  };
  return {check, ">0"};
}

void add_run_flags(CLI::App& app, RunFlags& flags) {
  app.add_option("--task", flags.task, "Training task (see tacit list tasks)")->capture_default_str();
  app.add_option("--backend", flags.backend, "Communication backend (see tacit list backends)")
      ->default_str("sim(nodes=16); mpi or tcp under a launcher");
  app.add_option("-n,--nodes", flags.nodes, "Number of nodes (overrides the backend spec)");
  app.add_option("--rank", flags.rank, "Rank of this process, without a launcher (tcp backend)");
  app.add_option("--min-ranks", flags.min_ranks,
                 "Minimum number of ranks needed to continue after a failure; 0 disables fault tolerance. "
                 "Default: a majority for three or more ranks started manually, and for sim and threads. "
                 "Under tacit launch, use its flag");
  app.add_option("--master", flags.master, "HOST[:PORT] of rank 0, without a launcher (tcp backend)");
  auto* const steps = app.add_option("--steps", flags.options.steps, "Number of local steps per node")
                          ->capture_default_str()
                          ->check(at_least(1));
  app.add_option("--epochs", flags.options.epochs, "Number of passes over the data, instead of --steps")
      ->excludes(steps)
      ->check(above_zero());
  app.add_option("--log-every", flags.options.log_every,
                 "Steps between log records; 0 means about 100 records per run")
      ->capture_default_str()
      ->check(at_least(0));
  app.add_option("--eval-every", flags.options.eval_every,
                 "Log records between evaluations of the averaged model; 0 means only at the end")
      ->capture_default_str()
      ->check(at_least(0));
  app.add_option("--until", flags.until, "Stop at a target, such as loss=0.2 or accuracy=0.9");
  app.add_option("--out", flags.out, "Output directory (default: a new directory under runs/)");
  app.add_flag("--force", flags.force, "Overwrite a finished run in --out");
  app.add_flag("--dry-run", flags.dry_run, "Print the memory and communication cost without training");
  app.add_flag("--json", flags.json, "Print the result as JSON");
  add_recipe_flags(app, flags);
}

Recipe resolve_recipe(const RunFlags& flags, const std::string& method) {
  Recipe recipe = load_recipe(method, [&flags](Recipe& base) {
    for (const auto& [key, text] : flags.recipe) set(base, key, text);
    if (flags.lr) adjust(base, "lr", *flags.lr);
  });
  // The method may have replaced the inner optimizer, whose first parameter is the learning rate.
  const auto is_lr = [](const Argument& argument) { return argument.name.empty() || argument.name == "lr"; };
  if (flags.lr && std::ranges::none_of(recipe.inner.args, is_lr)) adjust(recipe, "lr", *flags.lr);
  return recipe;
}

RunOptions resolve_options(const RunFlags& flags) {
  RunOptions options = flags.options;
  if (!flags.until.empty()) options.until = parse_target(flags.until);
  return options;
}

std::string method_name(const std::string& method) {
  return method.ends_with(".toml") ? std::filesystem::path(method).stem().string() : method;
}

std::string directory_name(const std::string& name) {
  constexpr std::size_t max_length = 120;
  std::string result;
  for (const char c : name.substr(0, max_length)) {
    const bool is_plain =
        std::isalnum(static_cast<unsigned char>(c)) != 0 || c == '-' || c == '=' || c == '.';
    if (is_plain || !result.ends_with('_')) result += is_plain ? c : '_';
  }
  if (result.ends_with('_')) result.pop_back();
  return result;
}

void warn(const RunInfo& info) {
  for (const std::string& warning : info.warnings) {
    fmt::print(stderr, "warning: {}: {}\n", info.name, warning);
  }
}

void warn(const Summary& summary) {
  const std::string text = divergence_warning(summary);
  if (!text.empty()) fmt::print(stderr, "warning: {}: {}\n", summary.info.name, text);
}

std::string resolve_backend(const RunFlags& flags) {
  const bool manual_start = flags.rank || !flags.master.empty();
  const Identity identity = manual_start ? Identity{} : resolve_identity({}, process_environment(), false);
  const std::string default_spec =
      manual_start || identity.size > 1 ? default_backend_for(identity) : "sim(nodes=16)";
  ParsedSpec backend = parse_spec(flags.backend.empty() ? default_spec : flags.backend);
  if (identity.size != 1 && is_single_process(backend)) {
    fail(
        "backend: {} runs in a single process, but {} started {} processes, which would train independently; "
        "use --backend {}, or start one process",
        backend.name, identity.launcher, identity.size, default_backend_for(identity));
  }
  const auto set_integer = [&](const char* name, std::optional<std::int64_t> value) {
    if (value) backends().set_argument(backend, name, Value(*value));
  };
  set_integer("nodes", flags.nodes);
  set_integer("rank", flags.rank);
  set_integer("min_ranks", flags.min_ranks);
  if (!flags.master.empty()) {
    const HostPort master = parse_host_port("master", flags.master);
    backends().set_argument(backend, "master", Value(master.host));
    set_integer("port", master.port);
  }
  return print(backend);
}

void require_single_process(const std::string& command, const std::string& backend) {
  if (const ParsedSpec spec = parse_spec(backend); !is_single_process(spec)) {
    fail(
        "{} runs in a single process and does not support backend {}; use sim, or compare the methods "
        "directly with tacit compare",
        command, spec.name);
  }
  const Identity identity = resolve_identity({}, process_environment(), false);
  if (identity.size == 1) return;
  fail("{} runs in a single process, but {} started {} processes; start it without a launcher", command,
       identity.launcher, identity.size);
}

std::string choice_text(const Footprint& traffic) {
  if (traffic.message->bits == 0) return "averages gradients in every step";
  const bool is_small = traffic.message_bytes < 1e6;
  return fmt::format("sends an update of {} {} ({:.2g} bits per parameter) every {}, {}",
                     format_cell(traffic.message_bytes / (is_small ? 1e3 : 1e6), 3), is_small ? "kB" : "MB",
                     traffic.message->bits,
                     traffic.period == 1 ? "step" : fmt::format("{} steps", traffic.period),
                     traffic.message->overlaps ? "overlapped with computation" : "and waits for the average");
}

Json choice_json(const Footprint& traffic) {
  return {{"averages_gradients", traffic.message->bits == 0},
          {"period", traffic.period},
          {"bits", traffic.message->bits},
          {"message_bytes", traffic.message_bytes},
          {"overlaps", traffic.message->overlaps},
          {"scatters", traffic.message->scatters}};
}

Json dry_run_json(const TaskRun& run) {
  const auto [cost, knows_traffic] = predict_run(run);
  Json document = to_json_value(run.info);
  document.erase("step_ms");  // only known once a model has been timed
  auto& buffers = document["buffers"] = Json::object();
  for (const auto& [name, bytes] : cost.buffers) buffers[name] = bytes;
  document["bytes_per_node"] = cost.bytes;
  if (!knows_traffic) return document;
  if (cost.message) document["choice"] = choice_json(cost);
  document["messages_per_step"] = cost.messages_per_step;
  document["bytes_per_step"] = cost.bytes_per_step;
  document["period"] = cost.period;
  return document;
}

void print_dry_run(const TaskRun& run) {
  const RunInfo& info = run.info;
  const auto [cost, knows_traffic] = predict_run(run);
  fmt::print("{} on {}, {} nodes on backend {}, {} steps, {} parameters\n\n", info.name, info.task,
             info.nodes, info.backend, info.steps, info.parameters);
  Table buffers{{"buffer", "bytes/node"}, {}};
  for (const auto& [name, bytes] : cost.buffers) buffers.rows.push_back({name, std::to_string(bytes)});
  buffers.rows.push_back({"total", std::to_string(cost.bytes)});
  fmt::print("{}\n", print(buffers));
  if (knows_traffic) {
    print_traffic(cost, *run.method.schedule);
  } else {
    fmt::print("The traffic and the period depend on the link and the step time; see tacit plan.\n\n");
  }
  fmt::print("{}", print(info.recipe));
}

}  // namespace tacit::cli
