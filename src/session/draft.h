// A file that bears its name only once it is finished.
#pragma once

#include <cstdio>
#include <filesystem>
#include <functional>
#include <memory>
#include <string>
#include <string_view>
#include <system_error>

#include "base/error.h"

namespace tacit {

// There is no room on a disk, or it has failed: a run can go on without what should have been written.
class Unwritten : public Error {
 public:
  explicit Unwritten(const std::string& message) : Error(message, ErrorKind::io) {}
};

// Written as PATH.partial and renamed by `keep`. One that is never kept stays behind as .partial, unless it
// is durable: what was measured is not lost, and nobody takes it for complete.
class Draft {
 public:
  enum class Care : unsigned char {
    usual,
    // Must outlive a power failure: it is on the disk before it bears its name, and so is the name. Processes
    // of several hosts may write the same at once.
    durable,
    // Others read it while it grows, so that it bears its name from the beginning and is never kept.
    followed,
  };
  // Throws Unwritten where PATH cannot be written.
  explicit Draft(std::filesystem::path path, Care care = Care::usual);
  ~Draft();
  Draft(const Draft&) = delete;
  Draft& operator=(const Draft&) = delete;

  // Takes up what an earlier run has left of PATH, finished or not, up to the first line that does not stay.
  // It begins anew where nothing is left. Nothing that stays is written anew, so it cannot be lost.
  using Stays = std::function<bool(const std::string& line)>;
  Draft(std::filesystem::path path, const Stays& stays);
  // Whether something has stayed.
  [[nodiscard]] bool begun() const { return begun_; }

  // Throws Unwritten when the disk is full. What it has not taken then comes with the next text, unless the
  // draft is durable.
  void write(std::string_view text);
  void keep();

 private:
  void open(const char* mode);

  struct Close {
    void operator()(std::FILE* file) const { std::fclose(file); }
  };

  std::filesystem::path path_, partial_;
  Care care_ = Care::usual;
  bool begun_ = false;
  std::string late_;  // waits for room
  std::unique_ptr<std::FILE, Close> file_;
};

// A new name, which is on the disk when this returns without an error.
std::error_code rename_durably(const std::filesystem::path& from, const std::filesystem::path& to);

// A whole file at once. Throws Error where it cannot be read, Unwritten where it cannot be written.
std::string read_file(const std::filesystem::path& path);
void write_file(const std::filesystem::path& path, std::string_view text,
                Draft::Care care = Draft::Care::usual);

}  // namespace tacit
