// Flags shared by `plan` and `simulate` that describe the task, the nodes and the network.
#pragma once

#include <map>
#include <optional>

#include "forecast/timing.h"
#include "task/task.h"

namespace CLI {
class App;
}

namespace tacit::cli {

struct ClusterFlags {
  std::vector<std::string> recipes;  // empty means all built-in recipes
  std::string task = "mlp";
  std::optional<double> parameters;  // model size, for a model that is not a built-in task
  std::string world = "sim", network;
  std::optional<int> nodes;
  std::optional<double> step_ms, gbit_per_s, latency_us;
  std::string inner;
  long steps = 1000;
  bool json = false;
};

void add_cluster_flags(CLI::App& app, ClusterFlags& flags);

struct Question {
  std::unique_ptr<Task> task;
  Cluster cluster;
  bool knows_step = false;  // whether the step time was specified
  std::vector<std::pair<std::string, Method>> methods;
  std::map<std::string, std::string> left_out;  // inapplicable recipes, with the reason
};

// Throws Error for invalid flags. An inapplicable recipe is an error only if it was named; otherwise it is
// skipped.
Question question_of(const ClusterFlags& flags);

// Returns a description such as "16 nodes, links of 1 Gbit/s and 50 us".
std::string cluster_text(const Cluster& cluster);

}  // namespace tacit::cli
