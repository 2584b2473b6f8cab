// One rank's copy of a training script's model, and the collective operations on it outside of rounds.
#pragma once

#include <array>
#include <span>
#include <vector>

#include "method/node_settings.h"

namespace tacit {

// Lives as long as one engine, so it is rebuilt when the membership changes. Functions marked
// "collective" block until all ranks have called them.
class Replica {
 public:
  // The references must outlive the replica. `num_means` is the number of running means.
  Replica(ModelStorage& storage, Engine& engine, const Layout& layout, std::size_t num_means);

  // Allocates the float32 copy of the parameters that `set_reference` updates after each round.
  void keep_reference() { allocate(reference_, parameters_); }
  // Returns that copy; empty until `set_reference` has been called, or if none is kept.
  [[nodiscard]] Buffer reference() const { return has_reference_ ? reference_ : Buffer{}; }
  void set_reference(Buffer model);
  void clear_reference() { has_reference_ = false; }
  // Adds the part of the reference that was lost when it was rounded to the script's 16-bit tensors. Without
  // it, an averaged update below half a unit in the last place would vanish in every round.
  void add_rounding_residual(Buffer model);
  [[nodiscard]] bool has_16_bit_tensors() const;
  // Saves or loads the reference if the rounding residual depends on it.
  void serialize(Archive& archive);

  // Copies parameters and statistics, so that `restore` can write them back.
  void snapshot();
  [[nodiscard]] bool has_snapshot() const { return snapshot_.size > 0; }
  void restore() { put_all(snapshot_); }
  void restore_parameters() { storage_.put(Role::parameters, 0, snapshot_.slice(0, parameters_)); }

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
  // Collective: replaces the statistics, and optionally the parameters, with their averages.
  void average(bool with_parameters);
  // Collective: copies the parameters and statistics of `source` to the ranks that pass `receive`.
  void broadcast(int source, bool receive = true);
  // Collective: makes all ranks' models bitwise identical. Copies the parameters that a majority of the
  // contributing ranks hold, or else averages them by `weight`. Statistics are averaged with equal weights.
  // Sends no parameters if they are identical already.
  void reconcile(double weight);

  enum class Health : unsigned char { healthy, suspect, out_of_data };
  // Collective, for methods whose replicas are identical: copies a healthy rank's model to each suspect rank
  // whose squared parameter norm differs from it by more than 1%. Returns the ranks that were repaired.
  std::vector<int> repair(Health health);

 private:
  Buffer allocate(Buffer& buffer, std::size_t size);
  // Returns scratch memory that holds the parameters, then the statistics.
  Buffer fetch_all();
  void put_all(Buffer from);
  [[nodiscard]] Buffer statistics_of(Buffer all) const {
    return all.slice(parameters_, total_ - parameters_);
  }
  void average_statistics(Buffer statistics);
  [[nodiscard]] double checksum(Buffer buffer) const;

  ModelStorage& storage_;
  Engine& engine_;
  const Ops& ops_;
  const Layout& layout_;
  const std::size_t parameters_, total_;        // elements without and with the statistics
  Buffer reference_, snapshot_, work_, chunk_;  // allocated on first use
  bool has_reference_ = false;
  long round_ = 1 << 20;  // after the rounds of the resynchronization, which uses the same channel
};

}  // namespace tacit
