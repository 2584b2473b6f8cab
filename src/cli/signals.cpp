#include "cli/signals.h"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <string_view>
#include <utility>

#include "world/status.h"

namespace tacit::cli {
namespace {

// Global because a signal handler cannot take a context argument.
StopFlag flag;
volatile std::sig_atomic_t first_signal = 0;
volatile std::sig_atomic_t exit_on_signal = 0;
bool caught = false;

// Prints what this rank was doing. This happens in the handler because mpirun follows SIGTERM with SIGKILL
// soon after a rank dies.
void print_last_words() {
  constexpr std::string_view front = "tacit: ", back = " when it received SIGTERM\n";
  std::array<char, 256> line{};
  char* const begin = std::copy(front.begin(), front.end(), line.data());
  const std::size_t size = last_words({begin, line.data() + line.size() - back.size()});
  if (size == 0) return;
  const char* const end = std::copy(back.begin(), back.end(), begin + size);
  [[maybe_unused]] const auto written =
      write(STDERR_FILENO, line.data(), static_cast<std::size_t>(end - line.data()));
}

void on_signal(int number) {
  const int error = errno;  // preserve errno for the interrupted code
  if (number == SIGTERM) print_last_words();
  if (first_signal != 0 || exit_on_signal != 0) _exit(128 + number);
  first_signal = number;
  flag.raise();
  errno = error;
}

// Installs the handlers on first use, so other commands keep the default signal behavior.
void catch_signals() {
  if (std::exchange(caught, true)) return;
  struct sigaction action {};
  action.sa_handler = on_signal;
  sigemptyset(&action.sa_mask);
  action.sa_flags = SA_RESTART;
  for (const int number : {SIGINT, SIGTERM, SIGHUP, SIGUSR1}) {
    struct sigaction before {};
    sigaction(number, nullptr, &before);
    if (before.sa_handler != SIG_IGN) sigaction(number, &action, nullptr);  // respect nohup
  }
}

}  // namespace

ExitOnSignal::ExitOnSignal() {
  catch_signals();
  exit_on_signal = 1;
  if (first_signal != 0) _exit(128 + first_signal);  // a signal has already arrived
}

ExitOnSignal::~ExitOnSignal() {
  exit_on_signal = 0;
}

const StopFlag& stop_flag() {
  catch_signals();
  return flag;
}

int caught_signal() {
  return first_signal;
}

}  // namespace tacit::cli
