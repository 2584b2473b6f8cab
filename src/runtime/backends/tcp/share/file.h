// Reads and writes the files of a mirror. All functions throw RuntimeError.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <stop_token>
#include <string>
#include <string_view>

struct evp_md_ctx_st;

namespace tacit::tcp {

inline constexpr std::int64_t ns_per_s = 1'000'000'000;

// Receives consecutive pieces of a file.
using ByteSink = std::function<void(std::string_view)>;

class File {
 public:
  // Takes the flags of open(2). Only this user can read a new file.
  File(std::filesystem::path path, int flags);
  ~File();
  File(const File&) = delete;
  File& operator=(const File&) = delete;

  [[nodiscard]] int descriptor() const { return descriptor_; }
  // Passes on the bytes from `begin` to `end`, which must exist.
  void read(std::uint64_t begin, std::uint64_t end, const ByteSink& sink, const std::stop_token& stop) const;
  void write(std::string_view bytes);
  void set_modified(std::int64_t time_ns) const;
  // Flushes the content to the disk.
  void sync();
  // Renames the file, so that even after a power loss `target` has either its old content or all of this one.
  void replace(const std::filesystem::path& target);

 private:
  void check(bool is_done, const char* action) const;

  const std::filesystem::path path_;
  const int descriptor_;
};

// Flushes a directory's entries to the disk, if its file system supports that.
void sync_directory(const std::filesystem::path& directory);

// Computes a SHA-256 digest.
class Digester {
 public:
  Digester();
  void add(std::string_view bytes);
  // Returns 64 hexadecimal digits.
  [[nodiscard]] std::string finish();

 private:
  std::unique_ptr<evp_md_ctx_st, void (*)(evp_md_ctx_st*)> context_;
};

// Returns whether the text has the form of such a digest.
bool is_digest(std::string_view text);

// Returns the digest of a file's first bytes.
std::string digest_of(const std::filesystem::path& path, std::uint64_t size, const std::stop_token& stop);

// Returns whether a process has the file open for writing, or false if the file system cannot tell.
bool has_writer(const std::filesystem::path& path);

// Returns the time since the epoch, as a modification time states it.
std::int64_t wall_clock_ns();

}  // namespace tacit::tcp
