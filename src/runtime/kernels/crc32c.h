// CRC-32C (Castagnoli), the checksum of messages between processes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace tacit {

// Extends the checksum `initial` with `bytes`.
std::uint32_t crc32c(std::span<const std::byte> bytes, std::uint32_t initial = 0);

// The implementations that this CPU supports, fastest first. All return the same result.
using Checksum = std::uint32_t (*)(const std::byte* data, std::size_t size, std::uint32_t initial);
std::span<const Checksum> crc32c_implementations();

}  // namespace tacit
