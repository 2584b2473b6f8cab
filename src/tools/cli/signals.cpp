#include "cli/signals.h"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <string_view>
#include <utility>

#include "runner/last_status.h"

namespace tacit::cli {
namespace {

// Global because a signal handler cannot take a context argument.
StopFlag flag;
volatile std::sig_atomic_t first_signal = 0;
volatile std::sig_atomic_t exit_on_signal = 0;
bool handlers_installed = false;

// Prints what this rank was doing. This happens in the handler because mpirun follows SIGTERM with SIGKILL
// soon after a rank dies.
void print_current_activity() {
  constexpr std::string_view prefix = "tacit: ", suffix = " when it received SIGTERM\n";
  std::array<char, 256> line{};
  char* const begin = std::copy(prefix.begin(), prefix.end(), line.data());
  const std::size_t size = format_last_status({begin, line.data() + line.size() - suffix.size()});
  if (size == 0) return;
  const char* const end = std::copy(suffix.begin(), suffix.end(), begin + size);
  [[maybe_unused]] const auto written =
      write(STDERR_FILENO, line.data(), static_cast<std::size_t>(end - line.data()));
}

void on_signal(int number) {
  const int error = errno;  // preserve errno for the interrupted code
  if (number == SIGTERM) print_current_activity();
  if (first_signal != 0 || exit_on_signal != 0) _exit(128 + number);
  first_signal = number;
  flag.raise();
  errno = error;
}

// Installs the handlers on first use, so other commands keep the default signal behavior.
void install_handlers() {
  if (std::exchange(handlers_installed, true)) return;
  struct sigaction action {};
  action.sa_handler = on_signal;
  sigemptyset(&action.sa_mask);
  action.sa_flags = SA_RESTART;
  for (const int number : {SIGINT, SIGTERM, SIGHUP, SIGUSR1}) {
    struct sigaction previous {};
    sigaction(number, nullptr, &previous);
    if (previous.sa_handler != SIG_IGN) sigaction(number, &action, nullptr);  // respect nohup
  }
}

}  // namespace

ExitOnSignal::ExitOnSignal() {
  install_handlers();
  exit_on_signal = 1;
  if (first_signal != 0) _exit(128 + first_signal);  // a signal has already arrived
}

ExitOnSignal::~ExitOnSignal() {
  exit_on_signal = 0;
}

const StopFlag& stop_flag() {
  install_handlers();
  return flag;
}

int caught_signal() {
  return first_signal;
}

}  // namespace tacit::cli
