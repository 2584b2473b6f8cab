// The messages with which sites agree on their next steps. See "Records" in docs/reference/wire-format.md.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "algorithms/schedule/schedule.h"
#include "tacit/tacit.h"

namespace tacit {

enum class SiteState : std::uint32_t {
  training,
  out_of_data,  // it takes empty steps until the others have finished
  ending_job,   // likewise, and the others should finish now
  leaving,      // it takes empty steps until the others have its update
  left,
};

// A site's input to the next record. Its memory layout is the wire format.
struct StepReport {
  SiteState state = SiteState::training;
  float batches_per_s = 0;  // if it computed whole batches; 0 if unknown
  tacit_batch batch = {
      .steps = 0, .samples = 1, .micro_batches = 1, .groups = 1, .prefers_pairs = 0, .ranks = 1};

  // Throws Error if the bytes are not a valid report.
  static StepReport parse(std::span<const std::byte> bytes);
};

// Throws Error if a number is out of range.
void validate_batch(const tacit_batch& batch);

// The sites' parts of each step.
struct Partition {
  bool splits = false;     // the parts are of each micro-batch, instead of whole micro-batches
  std::vector<int> parts;  // by rank; 0 for a site that does not train

  [[nodiscard]] int total() const;
  bool operator==(const Partition&) const = default;
};

// The coordinator's decision on some consecutive steps.
struct StepRecord {
  int steps = 1;
  bool admits_sites = false;  // after these steps
  bool has_unequal_ranks = false;
  tacit_batch batch = StepReport().batch;  // the coordinator's
  Partition partition;
  std::vector<SiteState> states;                 // by rank
  std::optional<RoundPlan> plan = std::nullopt;  // of `auto`

  // Returns the lowest rank with that state.
  [[nodiscard]] std::optional<int> find(SiteState state) const;
  // Returns whether the sites divide the batch. Otherwise each computes a whole one.
  [[nodiscard]] bool divides_batch() const { return batch.micro_batches > 1 || batch.groups > 1; }
  // Returns the fraction of the batch that a site computes.
  [[nodiscard]] double fraction(int rank) const;
  // Returns whether sites join or leave after these steps. If none trains any longer, the job ends instead.
  [[nodiscard]] bool changes_members() const;
  // Returns the fields of the C API's record that follow from this one, for the site of that rank.
  [[nodiscard]] tacit_record view_of(int rank) const;

  [[nodiscard]] std::vector<std::byte> serialize() const;
  [[nodiscard]] static std::size_t serialized_size(int sites);
  // Throws Error if the bytes are not a valid record for that many sites.
  static StepRecord parse(std::span<const std::byte> bytes, int sites);
};

}  // namespace tacit
