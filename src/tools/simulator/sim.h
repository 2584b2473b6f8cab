// The simulator backend: all nodes run in one loop, each with its own simulated clock.
#pragma once

#include <memory>

#include "backends/backend.h"
#include "base/args.h"
#include "base/key.h"
#include "simulator/churn.h"
#include "simulator/clock.h"

namespace tacit {

// Models the duration of a local step and of compression.
struct ComputeModel {
  double step_s = 0.001;
  bool measured = false;  // use this thread's measured CPU time instead of `step_s`
  double stragglers = 0;  // fraction of steps that take `slowdown` times as long
  double slowdown = 4;
  double copy_s_per_byte = 0;  // the unit of CodecCost
  // Of a GPU's memory traffic. If positive, a prediction runs the passes of `auto` there.
  double gpu_s_per_byte = 0;
  Key key{0};

  [[nodiscard]] double seconds(int node, long step) const;
};

// Returns the CPU time of the calling thread.
double thread_cpu_seconds();

struct SimSettings {
  int nodes = 16;
  int threads = 1;
  NetworkModel network;
  ComputeModel compute;
  ChurnConfig churn;
};

// Parses the arguments of `sim(...)`.
SimSettings parse_sim_settings(Args& args);

std::unique_ptr<Backend> make_sim_backend(const SimSettings& settings);

}  // namespace tacit
