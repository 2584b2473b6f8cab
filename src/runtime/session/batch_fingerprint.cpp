#include "session/batch_fingerprint.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <cmath>

#include "base/key.h"

namespace tacit {
namespace {

constexpr long compared_batches = 8;
constexpr int max_compared_ranks = 4096;

}  // namespace

void BatchFingerprint::add(double value) {
  if (progress_.batches() < compared_batches && !std::isnan(value))
    hash_ = Key(hash_).at(std::bit_cast<std::uint64_t>(value)).bits();
}

void BatchFingerprint::compare_if_due(Replica& replica, const Engine& engine) {
  ++steps_;
  if (steps_ != compared_batches + 1 || engine.size() == 1 || engine.size() > max_compared_ranks) return;
  std::vector<double> hashes(static_cast<std::size_t>(engine.size()));
  constexpr int mantissa_bits = 53;
  if (progress_.batches() == compared_batches)
    hashes[static_cast<std::size_t>(engine.rank())] = static_cast<double>(hash_ >> (64 - mantissa_bits));
  replica.all_reduce({}, hashes);
  if (engine.rank() != 0) return;
  std::vector<std::size_t> duplicates;
  for (std::size_t other = 0; other < hashes.size(); ++other) {
    if (hashes[other] != 0 && std::ranges::count(hashes, hashes[other]) > 1) duplicates.push_back(other);
  }
  if (duplicates.empty()) return;
  warnings_.push_back(fmt::format(
      "ranks {} train on the same batches, which wastes most of their work; give each rank its own data. "
      "With PyTorch, use a DistributedSampler",
      fmt::join(duplicates, ", ")));
}

}  // namespace tacit
