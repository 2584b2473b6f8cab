// Partitions a dataset among nodes.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "base/key.h"
#include "base/registry.h"

namespace tacit::data {

using Indices = std::vector<std::uint32_t>;  // sample indices in a dataset

class Partition {
 public:
  virtual ~Partition() = default;
  // Assigns every sample to exactly one node. Shard sizes are nearly equal.
  [[nodiscard]] virtual std::vector<Indices> split(std::span<const std::uint8_t> labels, int nodes,
                                                   Key key) const = 0;
  // Returns whether all nodes sample from the same distribution.
  [[nodiscard]] virtual bool is_iid() const { return false; }
  // Returns whether the samples are to be permuted among the shards in every epoch.
  [[nodiscard]] virtual bool reshuffles() const { return false; }
};

const Registry<Partition>& partitions();

}  // namespace tacit::data
