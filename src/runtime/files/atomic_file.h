// Atomic file writes.
#pragma once

#include <filesystem>
#include <functional>
#include <string>
#include <string_view>
#include <system_error>

#include "base/error.h"

namespace tacit {

// A write failed because the disk is full or broken. A run can continue without the file.
class WriteError : public RuntimeError {
 public:
  explicit WriteError(const std::string& message) : RuntimeError(message, ErrorKind::io) {}
};

// A file that is written as PATH.partial and renamed to PATH by commit(). Unless the mode is durable, an
// uncommitted file remains as PATH.partial, so its data survives but cannot be mistaken for complete.
class AtomicFile {
 public:
  enum class Mode : unsigned char {
    normal,
    // Survives power loss: the contents are synced before the rename, and the directory after it. Several
    // hosts may write the same file concurrently.
    durable,
    // Written directly to PATH so that other programs can read it as it grows. Never committed.
    in_place,
  };
  // Throws WriteError if `path` cannot be written.
  explicit AtomicFile(std::filesystem::path path, Mode file_mode = Mode::normal);
  ~AtomicFile();
  AtomicFile(const AtomicFile&) = delete;
  AtomicFile& operator=(const AtomicFile&) = delete;

  // Reopens the file of an earlier run, committed or not, and truncates it at the first line that `keep_line`
  // rejects. Starts an empty file if there is none. Kept lines are not rewritten, so a crash cannot lose
  // them.
  using LineFilter = std::function<bool(const std::string& line)>;
  AtomicFile(std::filesystem::path path, const LineFilter& keep_line);
  // Returns whether any lines of an earlier run were kept.
  [[nodiscard]] bool resumed() const { return resumed_; }

  // Throws WriteError if the disk is full. Unless the mode is durable, the next call retries the unwritten
  // text.
  void write(std::string_view text);
  void commit();

 private:
  void open(bool truncate);

  std::filesystem::path path_, partial_;
  Mode mode_ = Mode::normal;
  bool resumed_ = false;
  std::string pending_;  // text that a failed write left over
  int descriptor_ = -1;
};

// Renames a file and syncs its directory.
std::error_code rename_durably(const std::filesystem::path& from, const std::filesystem::path& to);

// Returns the bytes of a number as binary files store it, in little-endian order.
template <class Number>
std::string raw_bytes(Number value) {
  return {reinterpret_cast<const char*>(&value), sizeof value};
}

}  // namespace tacit
