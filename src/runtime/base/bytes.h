// Unaligned little-endian loads and stores for messages and files.
#pragma once

#include <algorithm>
#include <bit>
#include <cassert>
#include <cstddef>
#include <cstring>
#include <span>
#include <utility>
#include <vector>

#include "base/error.h"

namespace tacit {

static_assert(std::endian::native == std::endian::little,
              "message and file formats require a little-endian host");

template <class T>
T load_value(std::span<const std::byte> bytes, std::size_t offset) {
  assert(offset + sizeof(T) <= bytes.size());
  T value;
  std::memcpy(&value, bytes.data() + offset, sizeof value);
  return value;
}

template <class T>
void store_value(T value, std::span<std::byte> bytes, std::size_t offset) {
  assert(offset + sizeof value <= bytes.size());
  std::memcpy(bytes.data() + offset, &value, sizeof value);
}

// Remove and return the start of a message. Throw RuntimeError if it is too short.
inline std::span<const std::byte> take_bytes(std::span<const std::byte>& message, std::size_t count) {
  if (message.size() < count) fail("a message is truncated");
  return std::exchange(message, message.subspan(count)).first(count);
}
template <class T>
T take_value(std::span<const std::byte>& message) {
  return load_value<T>(take_bytes(message, sizeof(T)), 0);
}

}  // namespace tacit
