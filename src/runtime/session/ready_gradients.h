// Follows a backward pass, so that gradients can be sent before it ends.
#pragma once

#include <optional>
#include <vector>

#include "method/node_settings.h"

namespace tacit {

// The tensors whose gradients are final in the current step.
class ReadyGradients {
 public:
  // `layout` must outlive this object.
  explicit ReadyGradients(const Layout& layout) : layout_(layout) {}

  // Adds a tensor. Returns the element from which on all gradients are final, if that has changed. Throws
  // Error if the tensor does not exist or has been added before.
  [[nodiscard]] std::optional<std::size_t> add(std::size_t tensor);
  [[nodiscard]] bool empty() const { return is_ready_.empty(); }
  void clear() { is_ready_.clear(); }

 private:
  const Layout& layout_;
  std::vector<bool> is_ready_;      // by tensor
  std::size_t all_ready_from_ = 0;  // this tensor and all later ones are ready
};

}  // namespace tacit
