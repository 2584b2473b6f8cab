// Detects ranks whose copies of the shared model differ.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "backends/engine.h"
#include "method/node_settings.h"

namespace tacit {

// Returns the checksum of a model's elements from `first` on, as tacit_checksum defines it.
std::uint64_t model_checksum(std::size_t first, std::span<const float> values);

// Compares checksums of the shared model: of one slice every few rounds, and of the whole model at the end.
// A slice's checksums are read only when the next ones are due, so training does not wait for them. All
// functions are collective. If the models differ, all ranks throw the same RuntimeError. Lives as long as one
// engine.
class DivergenceCheck {
 public:
  // Returns the checksum of a range of this rank's shared model.
  using RangeChecksum = std::function<std::uint64_t(Chunk)>;

  // The references must outlive the check.
  struct CheckedRun {
    Engine& engine;
    const Layout& layout;
    const std::vector<std::string>& names;  // by rank
  };

  DivergenceCheck(const CheckedRun& context, RangeChecksum checksum);

  // Checks a slice if one is due. The job has completed `averages` of the whole model, each in as many rounds
  // as it has `fragments`. Call it between steps.
  void check_slice(long averages, long fragments);
  // Disregards the slices so far, because the caller has made the models equal.
  void forget() { suspicion_ = Suspicion::excused; }
  // Checks the whole model, and waits for the result. Must be called before the engine's run ends.
  void check_model();

 private:
  enum class Suspicion : unsigned char {
    none,
    mismatch,  // in the last slice that was read
    excused,   // the slice in flight is outdated
  };

  [[nodiscard]] std::string locate();
  void send_checksums(std::span<const Chunk> ranges);
  void send();
  void receive();
  [[nodiscard]] std::span<const double> received(std::size_t range) const;
  [[nodiscard]] std::string describe_groups(std::span<const double> checksums) const;

  const CheckedRun context_;
  const RangeChecksum checksum_;
  std::vector<int> peers_;
  std::vector<double> sent_;      // by range
  std::vector<double> received_;  // by range, then by rank
  Request request_;
  long exchanges_ = 0;
  long last_check_ = 0;
  Suspicion suspicion_ = Suspicion::none;
};

}  // namespace tacit
