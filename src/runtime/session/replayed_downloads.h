// Takes the place of ModelUpload and ModelDownload in a replay.
#pragma once

#include <functional>
#include <set>

#include "backends/decision_log.h"
#include "method/shared_state.h"

namespace tacit {

// A joining site logs the step and checksum of the state with which it was admitted. In a replay, the members
// write the states of those steps to files as they pass them.
class ReplayedDownloads {
 public:
  // The references must outlive this object.
  ReplayedDownloads(DecisionLog& log, SharedState& state);

  // In a replay, writes the current state if a site is going to need it. Call it after each change.
  void upload();
  // On a joining site, logs its state, or waits for the logged one and installs it. Calls `poll` meanwhile.
  void finish_download(const std::function<void()>& poll);

 private:
  [[nodiscard]] std::vector<float> read_state() const;
  [[nodiscard]] std::filesystem::path file_of(double step, double checksum) const;

  DecisionLog& log_;
  SharedState& state_;
  const std::uint64_t initial_id_;
  ModelVersion uploaded_;
  std::set<double> wanted_steps_;
};

}  // namespace tacit
