// Unaligned little-endian loads and stores for messages and files.
#pragma once

#include <bit>
#include <cassert>
#include <cstddef>
#include <cstring>
#include <span>

namespace tacit {

static_assert(std::endian::native == std::endian::little, "message and file formats require a little-endian host");

template <class Number>
Number number_at(std::span<const std::byte> bytes, std::size_t at) {
  assert(at + sizeof(Number) <= bytes.size());
  Number value;
  std::memcpy(&value, bytes.data() + at, sizeof value);
  return value;
}

template <class Number>
void put_number(Number value, std::span<std::byte> bytes, std::size_t at) {
  assert(at + sizeof value <= bytes.size());
  std::memcpy(bytes.data() + at, &value, sizeof value);
}

}  // namespace tacit
