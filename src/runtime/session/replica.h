// One rank's copy of a training script's model, and the collective operations on it outside of rounds.
#pragma once

#include <array>
#include <memory>
#include <span>
#include <vector>

#include "method/parameters.h"
#include "session/weight_copy.h"

namespace tacit {

// Lives as long as one engine, so it is rebuilt when the membership changes. Functions marked "collective"
// block until all ranks have called them. They send the parameters in segments.
class Replica {
 public:
  // A copy of the model, as it is stored.
  struct Snapshot {
    Buffer parameters;
    std::shared_ptr<std::byte> memory;  // of the parameters, unless it was borrowed
    std::vector<float> statistics;
  };

  // The references must outlive the replica. `num_means` is the number of running means.
  Replica(ModelStorage& storage, Engine& engine, std::size_t num_parameters, std::size_t num_means);

  // Copies the model. The parameters go to `spare`, unless that is empty.
  [[nodiscard]] Snapshot snapshot(Buffer spare = {});
  void restore(const Snapshot& snapshot);

  // Collective: replaces the buffer with the weighted mean, and the scalars with their sums.
  void all_reduce(Buffer buffer, std::span<double> scalars, double weight = 1);
  // Collective: returns every rank's values, by rank.
  template <std::size_t count>
  std::vector<std::array<double, count>> all_gather(const std::array<double, count>& values) {
    std::vector<std::array<double, count>> rows(static_cast<std::size_t>(engine_.size()));
    rows[static_cast<std::size_t>(engine_.rank())] = values;
    all_reduce({}, {rows.front().data(), count * rows.size()});
    return rows;
  }
  // Collective: replace the parameters and the running statistics with their averages.
  void average_parameters(Parameters& parameters);
  void average_statistics();
  // Collective: copies the model of `source` to the ranks that pass `receive`. Sends only the segments whose
  // checksums differ.
  void broadcast(int source, bool receive = true) { copy_model(source, receive, /*with_statistics=*/true); }
  // Collective: makes all ranks' models bitwise identical. Copies the parameters that a majority of the
  // contributing ranks hold, or else averages them by `weight`. Statistics are averaged with equal weights.
  // Sends no parameters if they are identical already. Returns whether the contributing ranks have differed.
  bool reconcile(double weight);

  enum class Health : unsigned char { healthy, suspect, out_of_data };
  // Collective, for methods whose replicas are identical: copies a healthy rank's model to each suspect rank
  // whose squared parameter norm differs from it by more than 1%. Returns the ranks that were repaired.
  std::vector<int> repair(Health health);

 private:
  void copy_model(int source, bool receive, bool with_statistics);
  void average_segments(double weight);
  // Returns the segment of the parameters that starts at `first`, in the staging buffer.
  Buffer fetch_segment(std::size_t first);
  Buffer fetch_statistics();
  [[nodiscard]] static std::uint32_t checksum(Buffer buffer, std::uint32_t before = 0);

  ModelStorage& storage_;
  Engine& engine_;
  const std::size_t size_;  // of the parameters
  Buffer staging_, statistics_;
  long round_ = 1 << 20;  // after the rounds of the resynchronization, which uses the same channel
  WeightCopier copier_{engine_, round_};
};

}  // namespace tacit
