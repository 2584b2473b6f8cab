#include "backends/tcp/share/file.h"

#include <fcntl.h>
#include <fmt/ranges.h>
#include <linux/magic.h>
#include <openssl/evp.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <csignal>
#include <cstring>

#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {

File::File(std::filesystem::path path, int flags)
    : path_(std::move(path)), descriptor_(open(path_.c_str(), flags | O_CLOEXEC, 0600)) {
  check(descriptor_ >= 0, "open");
}

File::~File() {
  close(descriptor_);
}

void File::read(std::uint64_t begin, std::uint64_t end, const ByteSink& sink,
                const std::stop_token& stop) const {
  constexpr std::uint64_t piece_bytes = 1 << 18;
  std::string piece(std::min(piece_bytes, end - begin), '\0');
  while (begin < end) {
    if (stop.stop_requested()) fail<ErrorKind::interrupted>("the copy has been stopped");
    const ssize_t size =
        pread(descriptor_, piece.data(), std::min(piece_bytes, end - begin), static_cast<off_t>(begin));
    check(size >= 0, "read");
    if (size == 0) fail<ErrorKind::io>("{} has become shorter", path_.string());
    sink({piece.data(), static_cast<std::size_t>(size)});
    begin += static_cast<std::uint64_t>(size);
  }
}

void File::write(std::string_view bytes) {
  while (!bytes.empty()) {
    const ssize_t size = ::write(descriptor_, bytes.data(), bytes.size());
    check(size >= 0, "write");
    bytes.remove_prefix(static_cast<std::size_t>(size));
  }
}

// A file system that cannot store the time leaves that of the write.
void File::set_modified(std::int64_t time_ns) const {
  const timespec time{time_ns / ns_per_s, time_ns % ns_per_s};
  futimens(descriptor_, std::array{time, time}.data());
}

void File::sync() {
  check(fsync(descriptor_) == 0, "write");
}

void File::replace(const std::filesystem::path& target) {
  sync();
  check(rename(path_.c_str(), target.c_str()) == 0, "rename");
  sync_directory(target.parent_path());
}

void File::check(bool is_done, const char* action) const {
  if (!is_done) fail<ErrorKind::io>("cannot {} {}: {}", action, path_.string(), std::strerror(errno));
}

void sync_directory(const std::filesystem::path& directory) {
  fsync(File(directory, O_RDONLY).descriptor());
}

Digester::Digester() : context_(EVP_MD_CTX_new(), EVP_MD_CTX_free) {
  if (!context_ || EVP_DigestInit_ex(context_.get(), EVP_sha256(), nullptr) != 1)
    fail("OpenSSL does not provide SHA-256");
}

void Digester::add(std::string_view bytes) {
  EVP_DigestUpdate(context_.get(), bytes.data(), bytes.size());
}

std::string Digester::finish() {
  std::array<unsigned char, 32> digest{};
  EVP_DigestFinal_ex(context_.get(), digest.data(), nullptr);
  return fmt::format("{:02x}", fmt::join(digest, ""));
}

bool is_digest(std::string_view text) {
  return text.size() == 64 && text.find_first_not_of("0123456789abcdef") == std::string::npos;
}

std::string digest_of(const std::filesystem::path& path, std::uint64_t size, const std::stop_token& stop) {
  Digester digester;
  File(path, O_RDONLY).read(0, size, std::bind_front(&Digester::add, &digester), stop);
  return digester.finish();
}

// The kernel refuses a read lease on such a file. A writer that arrives during the lease causes a signal,
// which is therefore one that processes ignore. Network file systems also refuse leases for other reasons.
bool has_writer(const std::filesystem::path& path) {
  constexpr std::array<std::uint32_t, 3> network_types = {NFS_SUPER_MAGIC, 0xFF534D42,
                                                          0xFE534D42};  // and SMB
  struct statfs system {};
  if (statfs(path.c_str(), &system) != 0 ||
      std::ranges::count(network_types, static_cast<std::uint32_t>(system.f_type)) > 0)
    return false;
  const int file = open(path.c_str(), O_RDONLY | O_NONBLOCK | O_CLOEXEC);
  if (file < 0) return false;
  fcntl(file, F_SETSIG, SIGURG);
  const bool is_refused = fcntl(file, F_SETLEASE, F_RDLCK) != 0 && errno == EAGAIN;
  fcntl(file, F_SETLEASE, F_UNLCK);
  close(file);
  return is_refused;
}

std::int64_t wall_clock_ns() {
  return std::chrono::nanoseconds(std::chrono::system_clock::now().time_since_epoch()).count();
}

}  // namespace tacit::tcp
