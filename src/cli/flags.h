// What `run` and `compare` share: their flags and what is made of them.
#pragma once

#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <cmath>
#include <map>
#include <optional>
#include <string>

#include "runner/run.h"

namespace tacit::cli {

// What numbers a flag accepts, said in the words of all other errors.
class AtLeast : public CLI::Validator {
 public:
  explicit AtLeast(long smallest) : CLI::Validator(fmt::format(">={}", smallest)) {
    func_ = [smallest](const std::string& text) -> std::string {
      double value = 0;
      if (CLI::detail::lexical_cast(text, value) && value >= static_cast<double>(smallest) &&
          std::isfinite(value)) {
        return "";
      }
      return fmt::format("must be a number of at least {}, got {}", smallest, text);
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
  std::string world;  // empty: what the launcher calls for
  std::optional<long> nodes, rank, least;
  std::string master;
  RunOptions options;
  std::string until, out;
  bool dry_run = false, json = false, force = false;
  std::map<std::string, std::string> recipe;  // keys given as flags
  std::optional<double> rate;
  std::optional<long> period;
};

// A flag for every run key, and one for every recipe key.
void add_run_flags(CLI::App& app, RunFlags& flags);

// The method's recipe with the flags laid over it.
Recipe recipe_of(const RunFlags& flags, const std::string& method);
RunOptions options_of(const RunFlags& flags);

// Where the nodes live: the world asked for, or where none is, the one that fits how this process was
// started. Throws Error for a world of one process where a launcher has started several.
std::string world_of(const RunFlags& flags);
// Throws Error unless `world` is one of this process and a launcher has not started others beside it.
void require_one_process(const std::string& what, const std::string& world);

// The name of a method: of a file, what stands before .toml.
std::string name_of_method(const std::string& method);

void warn(const RunInfo& info);
// Prints what is to be known about how a run went.
void warn(const Summary& summary);

}  // namespace tacit::cli
