// The commands that the Python package implements, because they build on torchrun.
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <span>

#include "backends/identity.h"
#include "base/error.h"
#include "cli/command.h"

namespace tacit::cli {
namespace {

bool selects_script(std::string_view arg) {
  return arg.ends_with(".py") || arg == "-m" || arg == "--module" || arg.starts_with("--join");
}

// Returns whether the flags of `tacit launch` are followed by a Python script, instead of a command.
bool launches_script(const CLI::App& launch, std::span<char* const> args) {
  for (std::size_t i = 0; i < args.size(); ++i) {
    const std::string arg = args[i];
    if (arg == "--" || !arg.starts_with('-')) return selects_script(arg);
    const CLI::Option* flag = launch.get_option_no_throw(arg.substr(0, arg.find('=')));
    if (flag == nullptr) {  // one of torchrun's, which may have a value
      const std::span rest = args.subspan(i);
      return std::any_of(rest.begin(), std::ranges::find(rest, std::string_view("--")), selects_script);
    }
    if (flag->get_items_expected_max() > 0 && arg.find('=') == std::string::npos) ++i;
  }
  return false;
}

}  // namespace

void add_trial_command(CLI::App& program) {
  program.add_subcommand("trial", "Compare tacit with DDP on your PyTorch script, on this machine")
      ->footer("For example: tacit trial --nnodes 2 --mbit 100 train.py (see tacit trial --help train.py)")
      ->callback([] { fail("trial: missing script; for example: tacit trial --mbit 100 train.py"); });
}

void delegate_to_python(const CLI::App& program, int argc, char** argv) {
  if (argc < 3) return;
  const std::string command = argv[1];
  const std::span<char* const> args(argv + 2, argv + argc);
  if (command != "launch" && command != "trial") return;
  if (!launches_script(*program.get_subcommand(command), args)) return;
  std::string python = process_environment()("TACIT_PYTHON").value_or("python3");
  std::string module = "-mtacit.torch._drop_in._" + command;
  std::vector<char*> line{python.data(), module.data()};
  line.insert(line.end(), args.begin(), args.end());
  line.push_back(nullptr);
  execvp(line[0], line.data());
  fail("{}: cannot run {}: {}; set TACIT_PYTHON to an interpreter with tacit's package", command, python,
       std::strerror(errno));
}

}  // namespace tacit::cli
