// Handles SIGINT, SIGTERM, SIGHUP and SIGUSR1 (the advance warning of job schedulers). The first signal stops
// all nodes after the same step; a second one exits immediately.
#pragma once

#include "runner/run.h"

namespace tacit::cli {

// While an instance exists, the first signal exits immediately. Use it when there is nothing to save.
class ExitOnSignal {
 public:
  ExitOnSignal();
  ~ExitOnSignal();
  ExitOnSignal(const ExitOnSignal&) = delete;
  ExitOnSignal& operator=(const ExitOnSignal&) = delete;
};

// Returns the flag that the first signal raises.
const StopFlag& stop_flag();
// Returns the number of the first signal, or 0 if none has arrived.
int caught_signal();

}  // namespace tacit::cli
