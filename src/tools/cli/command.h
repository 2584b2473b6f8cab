// The subcommands of the `tacit` program.
#pragma once

#include <functional>
#include <string>

namespace CLI {
class App;
}

namespace tacit::cli {

// A subcommand's parser and the action to run after parsing.
struct Command {
  CLI::App* app;
  std::function<void()> action;
};

Command run_command(CLI::App& program);
Command compare_command(CLI::App& program);
Command list_command(CLI::App& program);
Command topology_command(CLI::App& program);
Command doctor_command(CLI::App& program);
Command reproduce_command(CLI::App& program);
Command bench_command(CLI::App& program);
Command launch_command(CLI::App& program);
Command evaluate_command(CLI::App& program);
Command export_command(CLI::App& program);
Command report_command(CLI::App& program);
Command watch_command(CLI::App& program);
Command plan_command(CLI::App& program);
Command simulate_command(CLI::App& program);

// Throws Error if the command line has unrecognized arguments. The parser accepts them so that this error can
// name them.
void reject_extra_args(const CLI::App& app);
// Throws Error for an unknown flag, suggesting the closest known one.
[[noreturn]] void reject_unknown_flag(const CLI::App& app, const std::string& command,
                                      const std::string& flag);

// Rewrites `argv` so that `tacit launch` accepts the conventions of other launchers: -np, and -- before the
// command. Returns the new argument count.
int normalize_launch_args(const CLI::App& program, int argc, char** argv);

}  // namespace tacit::cli
