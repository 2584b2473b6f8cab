// Signal dispositions for the programs that tests start.
#pragma once

#include <csignal>
#include <initializer_list>

namespace tacit::test {

// Restores the default action of the signals that background jobs and nohup inherit as ignored. tacit leaves
// an ignored signal ignored, so a test that sends one would wait forever. Call between fork() and exec().
inline void restore_default_signals() {
  for (const int number : {SIGINT, SIGHUP, SIGTSTP}) std::signal(number, SIG_DFL);
}

}  // namespace tacit::test
