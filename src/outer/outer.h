// The outer optimizer, which turns the result of a global average or gossip round into the next model.
#pragma once

#include <memory>
#include <span>

#include "base/shelf.h"
#include "math/ops.h"

namespace tacit {

struct OuterStep {
  Buffer anchor;                  // the model after the previous outer step; receives the new model
  Buffer agreed;                  // the global average
  std::span<const Buffer> state;  // `num_buffers()` buffers, initially zero
  double rate;                    // the inner learning rate, at least 1/1000 of its peak so far
  Buffer sent = {};               // the model that this node sent, if `wants_sent`
};

class Outer {
 public:
  virtual ~Outer() = default;
  // Returns whether an anchor is needed. If not, the average becomes the new model and `step` is never
  // called.
  [[nodiscard]] virtual bool anchored() const { return true; }
  [[nodiscard]] virtual int buffers() const { return 0; }
  // Returns whether `step` uses the model that this node sent, which is available only with gossip.
  [[nodiscard]] virtual bool wants_sent() const { return false; }
  // Writes the new model to `anchor`.
  virtual void step(const Ops& ops, const OuterStep& now) const = 0;
};

const Shelf<Outer>& outers();

}  // namespace tacit
