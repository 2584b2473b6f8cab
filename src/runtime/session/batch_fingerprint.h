// Detects ranks that train on the same data.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "session/script_progress.h"

namespace tacit {

// A hash of a script's first batches.
class BatchFingerprint {
 public:
  // The references must outlive the fingerprint.
  BatchFingerprint(const ScriptProgress& progress, std::vector<std::string>& warnings)
      : progress_(progress), warnings_(warnings) {}

  // Adds a value that identifies the next batch.
  void add(double value);
  // Collective, before each step of the first generation. Once the hashes are complete, rank 0 warns of equal
  // ones.
  void compare_if_due(Replica& replica, const Engine& engine);

 private:
  const ScriptProgress& progress_;
  std::vector<std::string>& warnings_;
  std::uint64_t hash_ = 0;  // 0 if unknown
  long steps_ = 0;
};

}  // namespace tacit
