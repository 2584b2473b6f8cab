#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>

#include "base/error.h"
#include "cli/command.h"
#include "cli/signals.h"

namespace tacit::cli {

void reject_extra_args(const CLI::App& app) {
  const std::vector<std::string> extras = app.remaining();
  if (extras.empty() || app.get_prefix_command()) return;  // for `launch`, the extras are the command
  std::string name = app.get_name();
  const CLI::App* parent = app.get_parent();
  if (parent->get_parent() != nullptr) name = parent->get_name() + " " + name;
  if (extras.front().starts_with("-")) reject_unknown_flag(app, name, extras.front());
  fail("{}: unexpected argument '{}'; see tacit {} --help", name, extras.front(), name);
}

void reject_unknown_flag(const CLI::App& app, const std::string& command, const std::string& flag) {
  const std::string unknown_name = flag.substr(0, flag.find('='));
  std::vector<std::string> known;
  for (const CLI::Option* option : app.get_options()) {
    for (const std::string& name : option->get_lnames()) known.push_back("--" + name);
  }
  fail("{}: unknown flag '{}'{}", command, unknown_name, suggestion(unknown_name, known));
}

namespace {

void check_command(const CLI::App& program, const std::string& name) {
  std::vector<std::string> names;
  for (const CLI::App* command : program.get_subcommands({})) names.push_back(command->get_name());
  if (std::find(names.begin(), names.end(), name) == names.end()) {
    fail("unknown command '{}'{}", name, suggestion(name, names));
  }
}

// `tacit help run` is equivalent to `tacit run --help`.
Command help_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("help", "Show help for the program or a command");
  auto name = std::make_shared<std::string>();
  app->add_option("command", *name, "Command to describe");
  return {app, [&program, name] {
            if (!name->empty()) check_command(program, *name);
            try {
              program.parse(*name + " --help");
            } catch (const CLI::ParseError& help_request) {  // CLI11 reports --help as an exception
              program.exit(help_request);
            }
          }};
}

int run_program(int argc, char** argv) {
  CLI::App program("Communication-efficient data-parallel training.", "tacit");
  program.set_version_flag("--version", TACIT_VERSION);
  program.allow_extras();
  program.require_subcommand(0, 1);  // later command names are plain arguments
  const std::vector<Command> commands = {
      run_command(program),      compare_command(program),  list_command(program),
      topology_command(program), doctor_command(program),   reproduce_command(program),
      bench_command(program),    launch_command(program),   evaluate_command(program),
      export_command(program),   report_command(program),   watch_command(program),
      plan_command(program),     simulate_command(program), help_command(program)};
  for (const Command& command : commands) command.app->allow_extras();
  try {
    program.parse(normalize_launch_args(program, argc, argv), argv);
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) return program.exit(error);
    const auto parsed = program.get_subcommands();
    // A misspelled flag often surfaces as a missing or extra argument, so report the flag first.
    if (!parsed.empty()) reject_extra_args(*parsed.front());
    fail("{}; see tacit {}--help", error.what(), parsed.empty() ? "" : parsed.front()->get_name() + " ");
  }
  const auto chosen = std::find_if(commands.begin(), commands.end(),
                                   [](const Command& command) { return command.app->parsed(); });
  if (chosen == commands.end()) {
    const std::vector<std::string> extras = program.remaining();
    if (!extras.empty()) check_command(program, extras.front());
    fmt::print("{}", program.help());
    return 0;
  }
  reject_extra_args(*chosen->app);
  chosen->action();
  return caught_signal() == 0 ? 0 : 128 + caught_signal();
}

}  // namespace
}  // namespace tacit::cli

int main(int argc, char** argv) {
  try {
    return tacit::cli::run_program(argc, argv);
  } catch (const tacit::Error& error) {
    fmt::print(stderr, "tacit: {}\n", error.what());
    return 2;
  } catch (const std::exception& error) {
    fmt::print(stderr, "tacit: {}\n", error.what());
    return 1;
  }
}
