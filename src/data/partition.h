// Partitions a dataset among nodes.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "base/key.h"
#include "base/shelf.h"

namespace tacit::data {

using Places = std::vector<std::uint32_t>;  // sample indices in a dataset

class Partition {
 public:
  virtual ~Partition() = default;
  // Assigns every sample to exactly one node. Shard sizes are nearly equal.
  [[nodiscard]] virtual std::vector<Places> deal(std::span<const std::uint8_t> labels, int nodes,
                                                 Key key) const = 0;
  // Returns whether all nodes sample from the same distribution.
  [[nodiscard]] virtual bool alike() const { return false; }
};

const Shelf<Partition>& partitions();

}  // namespace tacit::data
