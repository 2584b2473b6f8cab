#include "session/ready_gradients.h"

#include "base/error.h"

namespace tacit {

std::optional<std::size_t> ReadyGradients::add(std::size_t tensor) {
  const std::vector<TensorInfo>& tensors = layout_.tensors;
  if (is_ready_.empty()) {
    is_ready_.resize(tensors.size());
    all_ready_from_ = tensors.size();
  }
  if (tensor >= tensors.size())
    fail<ErrorKind::invalid_argument>("there is no tensor {}; only {} are bound", tensor, tensors.size());
  if (is_ready_[tensor]) {
    fail<ErrorKind::call_order>(
        "the gradient of {} was completed a second time in one step, and may have been sent already; "
        "gradients cannot be sent early with gradient accumulation",
        tensors[tensor].name);
  }
  is_ready_[tensor] = true;
  const std::size_t previous = all_ready_from_;
  while (all_ready_from_ > 0 && is_ready_[all_ready_from_ - 1]) --all_ready_from_;
  if (all_ready_from_ == previous) return std::nullopt;
  return tensors[all_ready_from_].offset;
}

}  // namespace tacit
