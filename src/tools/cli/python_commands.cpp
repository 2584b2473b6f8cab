// The commands that the Python package implements, because they build on torchrun.
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <span>
#include <sstream>

#include "backends/identity.h"
#include "base/error.h"
#include "cli/command.h"

namespace tacit::cli {
namespace {

// Returns the regular file that an argument names, in the working directory or on the PATH, or an empty path.
std::filesystem::path find_file(const std::string& name) {
  std::istringstream directories(".:" + process_environment()("PATH").value_or(""));
  for (std::string directory; std::getline(directories, directory, ':');) {
    std::filesystem::path path = std::filesystem::path(directory) / name;
    if (std::error_code ignored; std::filesystem::is_regular_file(path, ignored)) return path;
  }
  return {};
}

// Returns whether a file is neither a native program nor a script for another interpreter. If the path of
// Python is long or has spaces, pip starts an entry point through the shell, with a marker in line two.
bool is_python_file(const std::filesystem::path& path) {
  std::string head(256, '\0');
  if (std::ifstream(path).read(head.data(), std::ssize(head)).gcount() == 0) return false;
  if (head.starts_with("\177ELF")) return false;
  if (!head.starts_with("#!")) return true;
  return head.find("python") < head.find('\n') || head.find("\n'''exec' ") != std::string::npos;
}

bool selects_script(const std::string& arg) {
  return arg.ends_with(".py") || arg == "-m" || arg == "--module" || arg.starts_with("--join") ||
         is_python_file(find_file(arg));
}

// Moves an invitation with a secret to the environment, which other users cannot read.
void hide_invitation(std::vector<std::string>& args) {
  constexpr std::size_t secret_length = 64;
  constexpr std::string_view with_value = "--join=";
  const auto flag = std::ranges::find_if(
      args, [&](const std::string& arg) { return arg == "--join" || arg.starts_with(with_value); });
  if (flag == args.end()) return;
  const auto last = *flag == "--join" ? std::next(flag) : flag;
  if (last == args.end()) return;
  const std::string invitation = last->substr(last == flag ? with_value.size() : 0);
  if (invitation.find('@') != secret_length) return;
  setenv("TACIT_INVITATION", invitation.c_str(), 1);  // NOLINT(concurrency-mt-unsafe): there is one thread
  args.erase(flag, std::next(last));
}

// Returns whether the flags of `tacit launch` are followed by a Python script, instead of a command.
bool launches_script(const CLI::App& launch, std::span<const std::string> args) {
  for (std::size_t i = 0; i < args.size(); ++i) {
    const std::string& arg = args[i];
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
  std::vector<std::string> args(argv + 2, argv + argc);
  const bool asks_for_help = args.size() == 1 && (args[0] == "--help" || args[0] == "-h");
  const bool is_trial = command == "trial" && !asks_for_help;
  if (!is_trial && !(command == "launch" && launches_script(*program.get_subcommand(command), args))) return;
  if (!is_trial) hide_invitation(args);
  std::string python = process_environment()("TACIT_PYTHON").value_or("python3");
  std::string module = "-mtacit.torch._drop_in._" + command;
  std::vector<char*> line{python.data(), module.data()};
  for (std::string& arg : args) line.push_back(arg.data());
  line.push_back(nullptr);
  execvp(line[0], line.data());
  fail("{}: cannot run {}: {}; set TACIT_PYTHON to an interpreter with tacit's package", command, python,
       std::strerror(errno));
}

}  // namespace tacit::cli
