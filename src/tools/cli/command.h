// The subcommands of the `tacit` program.
#pragma once

#include <CLI/CLI.hpp>
#include <memory>
#include <string>
#include <utility>

namespace tacit::cli {

// Adds a subcommand that calls `execute` after parsing. Returns the subcommand's parser and the flags to bind
// its options to.
template <class Flags>
std::pair<CLI::App&, Flags&> add_command(CLI::App& parent, const char* name, const char* help,
                                         void (*execute)(const Flags&)) {
  const auto flags = std::make_shared<Flags>();
  return {*parent.add_subcommand(name, help)->callback([execute, flags] { execute(*flags); }), *flags};
}

void add_run_command(CLI::App& program);
void add_compare_command(CLI::App& program);
void add_list_command(CLI::App& program);
void add_topology_command(CLI::App& program);
void add_doctor_command(CLI::App& program);
void add_reproduce_command(CLI::App& program);
void add_launch_command(CLI::App& program);
void add_restore_command(CLI::App& program);
void add_trial_command(CLI::App& program);
void add_evaluate_command(CLI::App& program);
void add_export_command(CLI::App& program);
void add_report_command(CLI::App& program);
void add_watch_command(CLI::App& program);
void add_plan_command(CLI::App& program);

// Throws RuntimeError for an unknown flag, suggesting the closest known one.
[[noreturn]] void reject_unknown_flag(const CLI::App& app, const std::string& command,
                                      const std::string& flag);

// Replaces this process with Python if the command is `trial` with a script.
void delegate_trial(int argc, char** argv);

// Takes the script and its arguments from the end of a `tacit launch` command line, so that they are not
// parsed as flags, and hides an invitation from the process list. Returns the new argument count.
int split_launch_args(const CLI::App& program, int argc, char** argv);

}  // namespace tacit::cli
