// Describes the files that `--share` names.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <tuple>
#include <vector>

namespace tacit::tcp {

// The absolute paths of the shared files or directories.
using Roots = std::vector<std::filesystem::path>;

// A file, or a symbolic link to a directory of the same root. An entry with a `link` but no `name` states
// that the root is itself a link to a directory beside it, such as `latest`.
struct Entry {
  std::uint32_t root = 0;
  std::string name;       // relative to the root, or empty for the root
  std::string link = {};  // relative to the root; empty for a file
  std::uint64_t size = 0;
  std::int64_t modified_ns = 0;  // scripts often resume from the newest file
  std::uint32_t mode = 0;
  std::string digest = {};  // empty until the file has been read

  [[nodiscard]] bool is_file() const { return link.empty(); }
  // Returns whether scripts append to such a file throughout training, so that it never seems complete.
  [[nodiscard]] bool is_log() const;
  [[nodiscard]] std::filesystem::path path(const Roots& roots) const;
  auto fields() { return std::tie(root, name, link, size, modified_ns, mode, digest); }
  auto operator<=>(const Entry&) const = default;
};

// Sorted.
using Manifest = std::vector<Entry>;

// Marks the names of tacit's own files, which are never shared.
inline constexpr std::string_view private_prefix = ".tacit-";

Roots make_roots(const std::vector<std::string>& paths);

// Lists the files without their digests. Follows all links that are not entries.
Manifest scan(const Roots& roots);

Manifest without_logs(Manifest files);

// Returns those of the `entries` whose paths are not among the `files`.
Manifest missing_from(const Manifest& files, Manifest entries);

// Copies the digests of the files that have not been modified since `known`.
void reuse_digests(Manifest& files, const Manifest& known);

// Throws Error if a peer's manifest has a name that leaves its root, or a malformed digest.
void validate(const Manifest& files, const Roots& roots);

// Returns a digest of the manifest itself.
std::string id_of(const Manifest& files);

std::uint64_t size_of(const Manifest& files);

// Returns the local time of the latest modification but that of a log, such as "2027-01-06 14:05:09".
std::string time_of(const Manifest& files);

}  // namespace tacit::tcp
