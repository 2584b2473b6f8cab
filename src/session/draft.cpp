#include "session/draft.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <fstream>
#include <random>
#include <system_error>

namespace tacit {
namespace {

// Writes as much as possible and removes it from the front of `text`. Returns 0, or errno on failure.
int write_some(std::FILE* file, std::string_view& text) {
  while (!text.empty()) {
    const ssize_t taken = ::write(fileno(file), text.data(), text.size());
    if (taken < 0 && errno != EINTR) return errno;
    text.remove_prefix(taken < 0 ? 0 : static_cast<std::size_t>(taken));
  }
  return 0;
}

}  // namespace

Draft::Draft(std::filesystem::path path, Care care)
    : path_(std::move(path)), partial_(path_.string() + ".partial"), care_(care) {
  if (care == Care::durable) partial_ += fmt::format("-{:08x}", std::random_device()());
  if (care == Care::followed) partial_ = path_;
  open(care == Care::followed ? "abe" : "wbe");
}

Draft::Draft(std::filesystem::path path, const Stays& stays)
    : path_(std::move(path)), partial_(path_.string() + ".partial") {
  std::error_code error;
  if (!std::filesystem::exists(partial_) && std::filesystem::exists(path_))
    std::filesystem::rename(path_, partial_, error);
  std::uintmax_t size = 0;
  std::ifstream earlier(partial_);
  for (std::string line; std::getline(earlier, line) && !earlier.eof() && stays(line);)
    size += line.size() + 1;
  if (size > 0) std::filesystem::resize_file(partial_, size, error);
  if (error) fail("cannot append to {}: {}", partial_.string(), error.message());
  begun_ = size > 0;
  open(begun_ ? "abe" : "wbe");
}

Draft::~Draft() {
  std::error_code ignored;
  if (file_ != nullptr && care_ == Care::durable) std::filesystem::remove(partial_, ignored);
}

void Draft::open(const char* mode) {
  file_.reset(std::fopen(partial_.c_str(), mode));
  if (file_ == nullptr) {
    throw Unwritten(fmt::format("cannot write {}: {}; choose another directory with --out", path_.string(),
                                std::strerror(errno)));
  }
  // Always append: a suspended process may wake up after another has taken over its file, and must not
  // overwrite the newer data.
  fcntl(fileno(file_.get()), F_SETFL, O_APPEND);
}

// Unbuffered, so that readers can follow a run through its files.
void Draft::write(std::string_view text) {
  std::string_view before = late_;
  int error = write_some(file_.get(), before);
  late_.erase(0, late_.size() - before.size());
  if (error == 0) error = write_some(file_.get(), text);
  if (error == 0) return;
  if (care_ != Care::durable) late_ += text;
  throw Unwritten(fmt::format("cannot write {}: {}; free some disk space or choose another directory with --out",
                              path_.string(), std::strerror(error)));
}

void Draft::keep() {
  write("");
  std::error_code error;
  const bool durable = care_ == Care::durable;
  if ((durable && fsync(fileno(file_.get())) != 0) || std::fclose(file_.release()) != 0) {
    error.assign(errno, std::generic_category());
  } else if (durable) {
    error = rename_durably(partial_, path_);
  } else {
    std::filesystem::rename(partial_, path_, error);
  }
  if (error) throw Unwritten(fmt::format("cannot finish writing {}: {}", path_.string(), error.message()));
}

std::error_code rename_durably(const std::filesystem::path& from, const std::filesystem::path& to) {
  std::error_code error;
  std::filesystem::rename(from, to, error);
  if (error) return error;
  const std::filesystem::path parent = to.parent_path();
  const int folder = ::open(parent.empty() ? "." : parent.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (folder < 0 || fsync(folder) != 0) error.assign(errno, std::generic_category());
  if (folder >= 0) close(folder);
  return error;
}

std::string read_file(const std::filesystem::path& path) {
  std::ifstream file(path, std::ios::binary | std::ios::ate);
  const std::streamoff size = file ? static_cast<std::streamoff>(file.tellg()) : 0;
  std::string bytes(static_cast<std::size_t>(std::max<std::streamoff>(0, size)), '\0');
  if (!file.seekg(0).read(bytes.data(), size)) fail<ErrorKind::io>("cannot read {}", path.string());
  return bytes;
}

void write_file(const std::filesystem::path& path, std::string_view text, Draft::Care care) {
  Draft draft(path, care);
  draft.write(text);
  draft.keep();
}

}  // namespace tacit
