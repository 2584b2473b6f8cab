// A2SGD's rule (Bhattacharya et al. 2020), apart from the vector on which it works.
#pragma once

#include <array>

#include "kernels/signs.h"

namespace tacit::codec {

// For each sign, the gradient gains the mean of that sign over all nodes, and loses its own.
struct TwoMeans {
  // The means of the positive and the negative elements. With `excludes_empty`, each is followed by 1 or 0
  // for whether there are any such elements.
  using Message = std::array<float, 4>;
  struct Shifts {
    float positive, negative;
  };

  bool excludes_empty = false;  // whether a node without elements of a sign is left out of that mean

  // Returns the number of a message's elements that are sent.
  [[nodiscard]] std::size_t sent_size() const { return excludes_empty ? 4 : 2; }
  [[nodiscard]] Message encode(const kernels::SignSums& sums, std::size_t size) const;
  // Takes the average of all nodes' messages. Throws RuntimeError if that is malformed.
  [[nodiscard]] Shifts decode(const Message& own, const Message& average) const;
};

}  // namespace tacit::codec
