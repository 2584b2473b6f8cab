// Flags and helpers shared by the commands that train: `run`, `compare` and `reproduce`.
#pragma once

#include <CLI/CLI.hpp>
#include <map>
#include <optional>
#include <string>

#include "cli/output.h"
#include "runner/run.h"
#include "simulator/communication_plan.h"

namespace tacit::cli {

// Return validators for numeric flags, with messages in the style of the other errors.
CLI::Validator at_least(long minimum);
CLI::Validator above_zero();

inline constexpr const char* method_help =
    "A recipe's name (see tacit list recipes) or file, with any arguments, as in 'gossip-pga(period=8, "
    "topology=ring)'";

struct RunFlags : OutputFlags {
  std::string task = "mlp";
  std::string backend;  // empty means chosen for the launcher
  std::optional<long> nodes, rank, min_ranks;
  std::string master;
  RunOptions options;
  std::string until;
  bool dry_run = false;
  std::map<std::string, std::string> recipe;  // recipe keys set by flags
  std::optional<double> lr;
};

// Adds a flag for every run option.
void add_run_flags(CLI::App& app, RunFlags& flags);

// Returns the method's recipe. Its own arguments take precedence over the flags.
Recipe resolve_recipe(const RunFlags& flags, const std::string& method);
RunOptions resolve_options(const RunFlags& flags);

// Returns the spec string of the requested backend, or of the default for the launcher that started this
// process. Throws RuntimeError for a single-process backend if a launcher started several processes.
std::string resolve_backend(const RunFlags& flags);
// Throws RuntimeError unless the backend is single-process and no launcher started additional processes.
void require_single_process(const std::string& command, const std::string& backend);

// Returns the method's name; for a TOML file, this is the file's stem.
std::string method_name(const std::string& method);
// Returns a name without the characters that would be awkward in a path.
std::string directory_name(const std::string& name);

// Prints the warnings about a run's configuration.
void warn(const RunInfo& info);
// Prints a warning about the outcome of a run, if there is one.
void warn(const Summary& summary);

// Describe the rounds that a schedule has chosen for the link. `traffic.message` must be set.
std::string choice_text(const Footprint& traffic);
Json choice_json(const Footprint& traffic);

// Format the output of --dry-run.
Json dry_run_json(const TaskRun& run);
void print_dry_run(const TaskRun& run);

}  // namespace tacit::cli
