// Describes the files that `--share` names.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <set>
#include <string>
#include <tuple>
#include <vector>

namespace tacit::tcp {

// The absolute paths of the shared files or directories.
using Roots = std::vector<std::filesystem::path>;

// A file, or a symbolic link to a directory of the same root. An entry with a `link` but no `name` states
// that the root is itself a link, such as `latest`, to the directory of that name beside it.
struct ManifestEntry {
  std::uint32_t root = 0;
  std::string name;       // relative to the root, or empty for the root
  std::string link = {};  // relative to the root; empty for a file
  std::uint64_t size = 0;
  std::int64_t modified_ns = 0;  // scripts often resume from the newest file
  std::uint32_t mode = 0;
  std::string digest = {};  // empty until the file has been read

  [[nodiscard]] bool is_file() const { return link.empty(); }
  [[nodiscard]] bool is_root_link() const { return !is_file() && name.empty(); }
  // Returns whether scripts append to such a file throughout training, so that it never seems complete.
  [[nodiscard]] bool is_log() const;
  [[nodiscard]] std::filesystem::path path(const Roots& roots) const;
  auto fields() { return std::tie(root, name, link, size, modified_ns, mode, digest); }
  auto operator<=>(const ManifestEntry&) const = default;
};

// Sorted.
using Manifest = std::vector<ManifestEntry>;

// Marks the names of tacit's own files, which are never shared.
inline constexpr std::string_view private_prefix = ".tacit-";

Roots make_roots(const std::vector<std::string>& paths);

// Returns whether a path is `directory`, or below it. Does not follow links.
bool is_within(const std::filesystem::path& path, const std::filesystem::path& directory);

// Returns the files that lie within the roots `to`, as entries of those roots.
Manifest change_roots(const Manifest& files, const Roots& from, const Roots& to);

// Lists the files without their digests. Follows all links that are not entries.
Manifest scan(const Roots& roots);

// Returns `entry` with the size and time of what is at its path now, or nothing if that is neither a file
// nor a link to a directory.
std::optional<ManifestEntry> read_status(const ManifestEntry& entry, const Roots& roots);

// Returns whether two entries have the same size and time.
bool has_same_status(const ManifestEntry& first, const ManifestEntry& second);

Manifest without_logs(Manifest files);

// Returns the entry with the same path as `wanted`, or null.
const ManifestEntry* find_path(const Manifest& files, const ManifestEntry& wanted);

// Returns the digests of the files.
std::set<std::string> contents_of(const Manifest& files);

// Copies the digests of the files that have not been modified since `known`, which must describe the same
// disk.
void reuse_digests(Manifest& files, const Manifest& known);

// Throws RuntimeError if a peer's manifest is not sorted, or has a malformed digest or a name that leaves its
// root.
void validate(const Manifest& files, const Roots& roots);

// Returns a digest of the manifest itself.
std::string id_of(const Manifest& files);

std::uint64_t size_of(const Manifest& files);

// Returns the time of the latest modification, not counting logs.
std::int64_t modified_ns(const Manifest& files);

// Formats a modification time as local time, such as "2027-01-06 14:05:09".
std::string format_time(std::int64_t time_ns);

}  // namespace tacit::tcp
