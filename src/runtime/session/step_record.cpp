#include "session/step_record.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "algorithms/compression/sparse_codec.h"
#include "base/bytes.h"

namespace tacit {
namespace {

constexpr int max_batch_parts = 1 << 24;

// The memory layouts are the wire format. The plan and one entry per site follow the header.
struct RecordHeader {
  tacit_batch batch;
  std::int32_t steps;
  std::uint8_t admits_sites, has_unequal_ranks, splits, reserved;
};

struct RecordPlan {
  double bits;  // 0 if there is no plan
  std::int32_t period;
  std::uint16_t overlaps, scatters;
};

struct RecordEntry {
  SiteState state;
  std::int32_t parts;
};

RecordPlan serialize_plan(const std::optional<RoundPlan>& plan) {
  if (!plan) return {};
  return {plan->message.bits, static_cast<std::int32_t>(plan->period),
          static_cast<std::uint16_t>(plan->message.overlaps),
          static_cast<std::uint16_t>(plan->message.scatters)};
}

std::optional<RoundPlan> parse_plan(const RecordPlan& plan) {
  if (plan.bits == 0) return std::nullopt;
  const bool is_valid = plan.bits > 0 && plan.bits <= codec::sparse::max_bits && plan.period > 0;
  if (!is_valid) fail("the coordinator has sent an invalid plan");
  return RoundPlan{plan.period, {plan.bits, plan.overlaps != 0, plan.scatters != 0}};
}

}  // namespace

void validate_batch(const tacit_batch& batch) {
  const bool is_positive = std::min({batch.samples, batch.micro_batches, batch.groups, batch.ranks}) > 0;
  if (!is_positive || batch.steps < 0 || std::max(batch.micro_batches, batch.groups) > max_batch_parts) {
    fail<ErrorKind::invalid_argument>(
        "a batch needs a positive number of samples and ranks, and 1 to {} micro-batches and groups",
        max_batch_parts);
  }
}

StepReport StepReport::parse(std::span<const std::byte> bytes) {
  const auto report = take_value<StepReport>(bytes);
  const bool has_speed = report.batches_per_s >= 0 && std::isfinite(report.batches_per_s);
  if (!bytes.empty() || report.state > SiteState::left || !has_speed)
    fail("a site has sent an invalid report");
  validate_batch(report.batch);
  return report;
}

int Partition::total() const {
  return std::accumulate(parts.begin(), parts.end(), 0);
}

std::optional<int> StepRecord::find(SiteState state) const {
  const auto found = std::ranges::find(states, state);
  if (found == states.end()) return std::nullopt;
  return static_cast<int>(found - states.begin());
}

double StepRecord::fraction(int rank) const {
  if (!divides_batch()) return 1;
  return static_cast<double>(partition.parts[static_cast<std::size_t>(rank)]) /
         std::max(1, partition.total());
}

bool StepRecord::changes_members() const {
  return admits_sites || find(SiteState::left) || (find(SiteState::leaving) && find(SiteState::training));
}

tacit_record StepRecord::view_of(int rank) const {
  tacit_record view{};
  for (int other = 0; other < std::ssize(partition.parts); ++other) {
    const int parts = partition.parts[static_cast<std::size_t>(other)];
    if (other == rank) {
      view.first_part = view.total_parts;
      view.own_parts = parts;
      view.index = view.training_sites;
    }
    view.total_parts += parts;
    if (parts > 0) ++view.training_sites;
  }
  view.splits = partition.splits ? 1 : 0;
  view.has_unequal_ranks = has_unequal_ranks ? 1 : 0;
  view.ended_by = find(SiteState::ending_job).value_or(-1);
  view.batch = batch;
  return view;
}

std::vector<std::byte> StepRecord::serialize() const {
  std::vector<std::byte> bytes;
  append_message(bytes, {},
                 RecordHeader{batch, steps, static_cast<std::uint8_t>(admits_sites),
                              static_cast<std::uint8_t>(has_unequal_ranks),
                              static_cast<std::uint8_t>(partition.splits), 0},
                 serialize_plan(plan));
  for (std::size_t rank = 0; rank < states.size(); ++rank)
    append_message(bytes, {}, RecordEntry{states[rank], partition.parts[rank]});
  return bytes;
}

std::size_t StepRecord::serialized_size(int sites) {
  return sizeof(RecordHeader) + sizeof(RecordPlan) + static_cast<std::size_t>(sites) * sizeof(RecordEntry);
}

StepRecord StepRecord::parse(std::span<const std::byte> bytes, int sites) {
  bool is_valid = bytes.size() == serialized_size(sites);
  const auto header = take_value<RecordHeader>(bytes);
  validate_batch(header.batch);
  StepRecord record{.steps = header.steps,
                    .admits_sites = header.admits_sites != 0,
                    .has_unequal_ranks = header.has_unequal_ranks != 0,
                    .batch = header.batch,
                    .partition = {header.splits != 0, {}},
                    .states = {},
                    .plan = parse_plan(take_value<RecordPlan>(bytes))};
  long total = 0;
  while (is_valid && !bytes.empty()) {
    const auto [state, parts] = take_value<RecordEntry>(bytes);
    total += parts;
    is_valid = state <= SiteState::left && parts >= 0 && total <= max_batch_parts;
    record.states.push_back(state);
    record.partition.parts.push_back(parts);
  }
  if (!is_valid || record.steps < 1) fail("the coordinator has sent an invalid record");
  return record;
}

}  // namespace tacit
