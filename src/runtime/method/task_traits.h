#pragma once

#include <utility>

#include "kernels/buffer.h"

namespace tacit {

// The properties of a model and its data that determine which methods can train it.
class TaskTraits {
 public:
  explicit TaskTraits(Layout layout, int copies = 1, bool iid = true)
      : layout_(std::move(layout)), copies_(copies), iid_(iid) {}

  [[nodiscard]] const Layout& layout() const { return layout_; }
  // Returns the number of independent repetitions that are stacked in the parameter vector.
  [[nodiscard]] int copies() const { return copies_; }
  // Returns whether all nodes sample from the same distribution.
  [[nodiscard]] bool is_iid() const { return iid_; }

 private:
  Layout layout_;
  int copies_;
  bool iid_;
};

}  // namespace tacit
