// Ctrl-C, SIGTERM, a closed terminal and SIGUSR1, which job schedulers send ahead: the first asks all nodes
// to stop after the same step, a second ends the program at once.
#pragma once

#include "runner/run.h"

namespace tacit::cli {

// While one exists the first signal ends the program at once: there is nothing to save.
class ExitOnSignal {
 public:
  ExitOnSignal();
  ~ExitOnSignal();
  ExitOnSignal(const ExitOnSignal&) = delete;
  ExitOnSignal& operator=(const ExitOnSignal&) = delete;
};

// Raised by the first signal.
const StopFlag& stop_flag();
// The first signal's number; 0: none yet.
int caught_signal();

}  // namespace tacit::cli
