// The flags of `tacit plan` that describe the task, the nodes and the network.
#pragma once

#include <map>
#include <optional>

#include "cli/flags.h"
#include "planner/timing.h"
#include "tasks/task.h"

namespace tacit::cli {

inline constexpr double default_gpu_gb_per_s = 900;  // an RTX 4090, or 60% of an A100

struct ClusterFlags : OutputFlags {
  std::vector<std::string> recipes;  // empty means all built-in recipes
  std::string task = "mlp";
  std::optional<double> parameters;  // model size, for a model that is not a built-in task
  std::string backend = "sim", network;
  std::optional<int> nodes;
  std::optional<double> step_ms, gbit_per_s, latency_us, gpu_gb_per_s;
  std::string inner;
  long steps = 1000;
};

void add_cluster_flags(CLI::App& app, ClusterFlags& flags);

struct ClusterSetup {
  std::unique_ptr<Task> task;
  Cluster cluster;
  std::vector<std::pair<std::string, MethodConfig>> methods;
  std::map<std::string, std::string> skipped;  // inapplicable recipes, with the reason
};

// Throws RuntimeError for invalid flags. An inapplicable recipe is an error only if it was named; otherwise
// it is skipped.
ClusterSetup resolve_cluster_flags(const ClusterFlags& flags);

// Returns a description such as "16 nodes, links of 1 Gbit/s and 50 us".
std::string cluster_text(const Cluster& cluster);

}  // namespace tacit::cli
