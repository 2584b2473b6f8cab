// The state of a run on one process that outlives membership changes.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "session/synchronizer.h"

namespace tacit {

// A run is a sequence of generations. Each has its own engines and Synchronizers, which start from the state
// that the previous ones have left here.
class RunState {
 public:
  // Returns the sinks. Called at most once, when this process becomes the primary one.
  using SinkFactory = std::function<std::span<Sink* const>()>;

  // Collective: starts the run and enables membership changes. `config` and `stop` must outlive this.
  RunState(const RunConfig& config, SinkFactory make_sinks, const StopFlag& stop);

  // Returns the configuration of the current generation.
  [[nodiscard]] RunConfig& config() { return *current_; }
  // Creates the synchronizer of one local node. `task` is null for a training script. May be called
  // concurrently for different nodes.
  std::unique_ptr<Synchronizer> make_synchronizer(Engine& engine, LocalTask* task);
  // Starts the next generation after the backend has thrown MembershipChanged.
  void change_membership(const std::string& reason);
  // Ends the run once all local synchronizers have finished.
  Summary finish();

 private:
  void open_sinks_if_primary();
  void reconfigure();

  const RunConfig& initial_;
  Backend& backend_;
  const SinkFactory make_sinks_;
  const StopFlag& stop_;
  std::optional<std::span<Sink* const>> sinks_;  // set on the primary process
  Summary summary_;
  double start_s_ = 0;

  std::vector<int> members_;          // member ids, by rank
  std::map<int, MemberState> saved_;  // by member id
  MembershipLog changes_;
  std::optional<MethodConfig> fallback_method_;  // set if the recipe does not fit the current number of nodes
  std::optional<RunConfig> current_;
};

}  // namespace tacit
