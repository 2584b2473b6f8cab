// Repeats a site's session from its DecisionLog, together with the other sites of the logged job.
#pragma once

#include <cstdint>
#include <filesystem>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include "backends/process_backend.h"

namespace tacit {

// The sites communicate through files next to their logs, so they may start in any order.
std::unique_ptr<Backend> make_replay_backend(const std::filesystem::path& log);

// Writes the backend's current members to its log. `id` identifies this generation among all of the job's.
void log_members(ProcessBackend& backend, std::uint32_t id);

// Writes a file so that other processes see all of it or nothing.
void publish_file(const std::filesystem::path& file, std::span<const std::byte> head,
                  std::span<const std::byte> body);
// Fills `head`, and `body` with as much as the file has. Returns that size, or nothing if there is no file
// yet.
std::optional<std::size_t> read_published_file(const std::filesystem::path& file, std::span<std::byte> head,
                                               std::span<std::byte> body);

}  // namespace tacit
