#include <fmt/core.h>

#include <algorithm>

#include "base/error.h"
#include "cli/command.h"
#include "cli/signals.h"
#include "method/recipe.h"
#include "runner/last_status.h"

namespace tacit::cli {

void reject_unknown_flag(const CLI::App& app, const std::string& command, const std::string& flag) {
  const std::string unknown_name = flag.substr(0, flag.find('='));
  std::string key = unknown_name.substr(std::min(unknown_name.find_first_not_of('-'), unknown_name.size()));
  std::ranges::replace(key, '-', '_');
  const bool takes_method = command == "run" || command == "compare" || command == "launch";
  if (takes_method && (key == "period" || std::ranges::count(recipe_keys(), key, &RecipeKey::name) > 0))
    fail("{}: unknown flag '{}'; pass it to the method, as in 'gossip-pga({}=...)'", command, unknown_name,
         key);
  std::vector<std::string> known;
  for (const CLI::Option* option : app.get_options()) {
    for (const std::string& name : option->get_lnames()) known.push_back("--" + name);
  }
  fail("{}: unknown flag '{}'{}", command, unknown_name, suggestion(unknown_name, known));
}

namespace {

// Shows an option's default after its description, instead of joining it to the type and its constraints.
class HelpFormatter final : public CLI::Formatter {
  std::string make_option_opts(const CLI::Option* option) const override {
    const std::string type = option->get_type_name();
    if (option->get_type_size() == 0 || type.empty()) return "";
    return fmt::format(" {}{}", type.substr(0, type.find(':')), option->get_expected_max() > 1 ? " ..." : "");
  }
  std::string make_option_desc(const CLI::Option* option) const override {
    const std::string value = option->get_default_str();
    if (option->get_required()) return option->get_description() + " (required)";
    return option->get_description() + (value.empty() ? "" : " (default: " + value + ")");
  }
};

// Throws RuntimeError if a command has unrecognized arguments. The parser accepts them so that this error can
// name them.
void reject_extra_args(const CLI::App& parent, const std::string& prefix = "") {
  for (const CLI::App* app : parent.get_subcommands()) {
    const std::string name = prefix + app->get_name();
    const std::vector<std::string> extras = app->remaining();
    if (!extras.empty()) {
      if (extras.front().starts_with("-")) reject_unknown_flag(*app, name, extras.front());
      fail("{}: unexpected argument '{}'; see tacit {} --help", name, extras.front(), name);
    }
    reject_extra_args(*app, name + " ");
  }
}

void check_command(const CLI::App& program, const std::string& name) {
  std::vector<std::string> names;
  for (const CLI::App* command : program.get_subcommands({})) names.push_back(command->get_name());
  if (std::find(names.begin(), names.end(), name) == names.end()) {
    fail("unknown command '{}'{}", name, suggestion(name, names));
  }
}

// `tacit help run` is equivalent to `tacit run --help`.
void add_help_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("help", "Show help for the program or a command");
  const auto name = std::make_shared<std::string>();
  app->add_option("command", *name, "Command to describe");
  app->callback([&program, name] {
    if (!name->empty()) check_command(program, *name);
    program.parse(*name + " --help");  // throws CLI::CallForHelp
  });
}

// Where `tacit --help` lists a command, and the example that it and the command's own help show.
struct CommandHelp {
  void (*add)(CLI::App& program);
  const char* group;
  const char* example;
};

constexpr const char* script_group = "To train your PyTorch script";
constexpr const char* research_group = "To study methods on built-in tasks";
constexpr const char* results_group = "To look at results";
constexpr const char* other_group = "Other commands";

constexpr CommandHelp commands[] = {
    {add_launch_command, script_group, "launch --nnodes 2 --nproc-per-node 8 train.py"},
    {add_trial_command, script_group, "trial --mbit 100 train.py"},
    {add_plan_command, script_group, "plan auto --parameters 124e6 --step-ms 200 --gbit 0.1 -n 2"},
    {add_restore_command, script_group, "restore checkpoints"},
    {add_run_command, research_group, "run --method 'gossip-pga(period=8)' --nodes 16"},
    {add_compare_command, research_group, "compare parallel local gossip-pga --seeds 3"},
    {add_reproduce_command, research_group, "reproduce hours"},
    {add_list_command, research_group, "list recipes"},
    {add_topology_command, research_group, "topology ring --nodes 16"},
    {add_watch_command, results_group, "watch logs"},
    {add_report_command, results_group, "report runs/compare-1"},
    {add_evaluate_command, results_group, "evaluate runs/auto-1"},
    {add_export_command, results_group, "export runs/auto-1 model.safetensors"},
    {add_doctor_command, other_group, "doctor"},
    {add_help_command, other_group, "help launch"},
};

void add_commands(CLI::App& program) {
  for (const CommandHelp& help : commands) {
    help.add(program);
    CLI::App& command = *program.get_subcommands({}).back();
    command.group(help.group);
    command.description(fmt::format("{}\nExample: tacit {}", command.get_description(), help.example));
  }
}

int run_program(int argc, char** argv) {
  CLI::App program("Communication-efficient data-parallel training.", "tacit");
  program.formatter(std::make_shared<HelpFormatter>());
  program.set_version_flag("--version", TACIT_VERSION);
  program.allow_extras();
  program.require_subcommand(0, 1);  // later command names are plain arguments
  program.parse_complete_callback([&program] { reject_extra_args(program); });
  add_commands(program);
  delegate_trial(argc, argv);
  try {
    program.parse(split_launch_args(program, argc, argv), argv);  // also runs the command
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) return program.exit(error);
    const auto parsed = program.get_subcommands();
    // A misspelled flag often surfaces as a missing or extra argument, so report the flag first.
    reject_extra_args(program);
    fail("{}; see tacit {}--help", error.what(), parsed.empty() ? "" : parsed.front()->get_name() + " ");
  }
  if (program.get_subcommands().empty()) {
    if (!program.remaining().empty()) check_command(program, program.remaining().front());
    fmt::print("{}", program.help());
  }
  return caught_signal() == 0 ? 0 : 128 + caught_signal();
}

}  // namespace
}  // namespace tacit::cli

int main(int argc, char** argv) {
  tacit::set_status_observer(tacit::store_last_status);
  try {
    return tacit::cli::run_program(argc, argv);
  } catch (const std::exception& error) {
    fmt::print(stderr, "tacit: {}\n", error.what());
    return dynamic_cast<const tacit::RuntimeError*>(&error) != nullptr ? 2 : 1;
  }
}
