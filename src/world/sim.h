// The simulator backend: all nodes run in one loop, each with its own simulated clock.
#pragma once

#include <memory>
#include <vector>

#include "base/args.h"
#include "base/key.h"
#include "world/attendance.h"
#include "world/clock.h"
#include "world/world.h"

namespace tacit {

// Models the duration of a local step.
struct Compute {
  double step_s = 0.001;
  bool measured = false;  // use this thread's measured CPU time instead of `step_s`
  double stragglers = 0;  // fraction of steps that take `slowdown` times as long
  double slowdown = 4;
  Key key{0};

  [[nodiscard]] double seconds(int node, long step) const;
};

// Returns the CPU time of the calling thread.
double thread_seconds();

struct SimSettings {
  int nodes = 16;
  int workers = 1;
  Fabric network;
  Compute compute;
  Churn churn;
};

// Parses the arguments of `sim(...)`.
SimSettings sim_settings(Args& args);

std::unique_ptr<World> make_sim_world(const SimSettings& settings, const Ops& ops);

}  // namespace tacit
