// Flags shared by `run` and `compare`, and their conversion to recipes, options and backends.
#pragma once

#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <cmath>
#include <map>
#include <optional>
#include <string>

#include "runner/run.h"

namespace tacit::cli {

// Validators for numeric flags, with messages in the style of the other errors.
class AtLeast : public CLI::Validator {
 public:
  explicit AtLeast(long minimum) : CLI::Validator(fmt::format(">={}", minimum)) {
    func_ = [minimum](const std::string& text) -> std::string {
      double value = 0;
      if (CLI::detail::lexical_cast(text, value) && value >= static_cast<double>(minimum) &&
          std::isfinite(value)) {
        return "";
      }
      return fmt::format("must be a number of at least {}, got {}", minimum, text);
    };
  }
};

class AboveZero : public CLI::Validator {
 public:
  AboveZero() : CLI::Validator(">0") {
    func_ = [](const std::string& text) -> std::string {
      double value = 0;
      if (CLI::detail::lexical_cast(text, value) && value > 0 && std::isfinite(value)) return "";
      return fmt::format("must be a number above 0, got {}", text);
    };
  }
};

struct RunFlags {
  std::string task = "mlp";
  std::string backend;  // empty means chosen for the launcher
  std::optional<long> nodes, rank, min_ranks;
  std::string master;
  RunOptions options;
  std::string until, out;
  bool dry_run = false, json = false, force = false;
  std::map<std::string, std::string> recipe;  // recipe keys set by flags
  std::optional<double> lr;
  std::optional<long> period;
};

// Adds a flag for every run option and every recipe key.
void add_run_flags(CLI::App& app, RunFlags& flags);

// Returns the method's recipe with the flag overrides applied.
Recipe resolve_recipe(const RunFlags& flags, const std::string& method);
RunOptions resolve_options(const RunFlags& flags);

// Returns the spec string of the requested backend, or of the default for the launcher that started this
// process. Throws Error for a single-process backend if a launcher started several processes.
std::string resolve_backend(const RunFlags& flags);
// Throws Error unless the backend is single-process and no launcher started additional processes.
void require_single_process(const std::string& command, const std::string& backend);

// Returns the method's name; for a TOML file, this is the file's stem.
std::string method_name(const std::string& method);

void warn(const RunInfo& info);
// Prints a warning about the outcome of a run, if there is one.
void warn(const Summary& summary);

}  // namespace tacit::cli
