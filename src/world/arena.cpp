#include "world/arena.h"

#include <algorithm>
#include <utility>

namespace tacit {
namespace {

// Kept small so that a run with a few short vectors stays cheap.
constexpr std::size_t smallest_chunk = std::size_t{1} << 16;

}  // namespace

std::span<std::byte> Arena::memory(std::size_t bytes) {
  const std::lock_guard lock(mutex_);
  const std::size_t whole = (bytes + 63) / 64 * 64;
  if (whole > free_bytes_) {
    // Larger chunks keep the buffers of many nodes adjacent, on a few large pages.
    const std::size_t pieces = chunks_.empty() ? 1 : static_cast<std::size_t>(std::min(64, nodes_));
    const std::size_t chunk = std::max(smallest_chunk, pieces * whole);
    chunks_.push_back(ops_.make(chunk));
    free_ = chunks_.back().get();
    free_bytes_ = chunk;
  }
  const std::span<std::byte> piece{free_, bytes};
  free_ += whole;
  free_bytes_ -= whole;
  return piece;
}

// Takes the smallest buffer that fits, or replaces the largest with a new one.
Inboxes::Inbox Inboxes::take(std::size_t bytes) {
  if (bytes == 0) return {};
  Inbox inbox;
  if (!free_.empty()) {
    const auto fits =
        std::find_if(free_.begin(), free_.end(), [&](const Inbox& one) { return one.capacity >= bytes; });
    const auto taken = fits == free_.end() ? free_.end() - 1 : fits;
    inbox = std::move(*taken);
    free_.erase(taken);
  }
  if (inbox.capacity < bytes) {
    inbox.memory.reset();
    inbox = {ops_.make(bytes), bytes};
  }
  return inbox;
}

void Inboxes::put_back(Inbox& inbox) {
  if (inbox.capacity == 0) return;
  const auto larger = std::find_if(free_.begin(), free_.end(),
                                   [&](const Inbox& one) { return one.capacity > inbox.capacity; });
  free_.insert(larger, std::exchange(inbox, {}));
}

std::span<std::byte> GrowingBuffer::resized(std::size_t bytes) {
  if (bytes > capacity_) {
    capacity_ = bytes + bytes / 4;  // some codecs produce variable-length messages
    memory_.reset();
    memory_ = allocate(capacity_);
  }
  return {memory_.get(), bytes};
}

}  // namespace tacit
