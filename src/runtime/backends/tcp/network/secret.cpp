#include "backends/tcp/network/secret.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <charconv>
#include <cstring>

#include "base/error.h"
#include "base/scope_exit.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr std::size_t max_file_bytes = 1 << 16;

// Errors never include the text, which may be most of a secret.
Secret parse(const std::string& source, const std::string& text) {
  Secret secret;
  secret.provided = true;
  bool valid = text.size() == 2 * secret.bytes.size();
  for (std::size_t k = 0; valid && k < secret.bytes.size(); ++k) {
    unsigned char byte = 0;
    const char* const digits = text.data() + 2 * k;
    valid = std::from_chars(digits, digits + 2, byte, 16).ptr == digits + 2;
    secret.bytes[k] = std::byte{byte};
  }
  if (!valid) {
    fail("{} must contain 64 hexadecimal digits, got {} characters; to create a secret, {}", source,
         text.size(), secret_hint);
  }
  if (secret.bytes == decltype(secret.bytes){}) fail("{} is all zeros; generate a new secret", source);
  return secret;
}

// Checks the descriptor rather than the path, which could be replaced after the check.
void check_private(int descriptor, const std::string& label, const std::string& path) {
  struct stat info {};
  if (fstat(descriptor, &info) != 0) fail("{}: cannot stat '{}': {}", label, path, std::strerror(errno));
  if (!S_ISREG(info.st_mode)) fail("{}: '{}' is not a regular file", label, path);
  if (info.st_uid != geteuid()) {
    fail(
        "{}: '{}' must be owned by the current user (uid {}), but is owned by uid {}; copy it and run `chmod "
        "600`",
        label, path, geteuid(), info.st_uid);
  }
  if ((info.st_mode & 077) != 0) {
    fail("{}: '{}' must be accessible only to its owner, but has mode {:o}; run `chmod 600 {}`", label, path,
         info.st_mode & 0777, path);
  }
}

// Creates a secret file unless it exists. Safe against concurrent processes: the first to link its file wins.
void create_once(const std::string& path) {
  if (access(path.c_str(), F_OK) == 0) return;
  const std::string text = random_hex(sizeof Secret::bytes);
  const std::string temporary = fmt::format("{}.{}", path, random_hex(8));
  const int file = open(temporary.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC | O_NOFOLLOW, 0600);
  const bool written =
      file >= 0 && ::write(file, text.data(), text.size()) == static_cast<ssize_t>(text.size());
  if (file >= 0) close(file);
  if (written) [[maybe_unused]]
    const int linked = link(temporary.c_str(), path.c_str());
  unlink(temporary.c_str());
  if (!written) fail("cannot write {}: {}", temporary, std::strerror(errno));
}

// Reads a file that is private to this user. Otherwise throws a RuntimeError that starts with `label`.
std::string read_private_file(const std::string& label, const std::string& path) {
  const int descriptor = open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK);
  if (descriptor < 0) fail("{}: cannot open '{}': {}", label, path, std::strerror(errno));
  const ScopeExit closing([descriptor] { close(descriptor); });
  check_private(descriptor, label, path);
  std::string text(max_file_bytes, '\0');
  std::size_t size = 0;
  while (size < text.size()) {
    const ssize_t got = ::read(descriptor, text.data() + size, text.size() - size);
    if (got < 0) fail("{}: cannot read '{}': {}", label, path, std::strerror(errno));
    if (got == 0) break;
    size += static_cast<std::size_t>(got);
  }
  text.resize(size);
  return text;
}

}  // namespace

Secret find_secret(const Environment& environment) {
  if (const auto text = environment("TACIT_SECRET"); text && !text->empty())
    return parse("TACIT_SECRET", *text);
  const auto path = environment("TACIT_SECRET_FILE");
  if (!path || path->empty()) return {};
  std::string text = read_private_file("TACIT_SECRET_FILE", *path);
  while (!text.empty() && (text.back() == '\n' || text.back() == '\r')) text.pop_back();
  return parse("TACIT_SECRET_FILE '" + *path + "'", text);
}

Secret secret_or_local(const Environment& environment) {
  if (const Secret secret = find_secret(environment); secret.provided) return secret;
  const std::string directory = "/tmp/tacit-" + std::to_string(geteuid()), path = directory + "/secret";
  mkdir(directory.c_str(), 0700);
  struct stat info {};
  if (lstat(directory.c_str(), &info) != 0 || !S_ISDIR(info.st_mode) || info.st_uid != geteuid() ||
      (info.st_mode & 077) != 0) {
    fail(
        "{} must be a directory that only the current user can access, because it holds the local secret; "
        "remove it, or {}",
        directory, secret_hint);
  }
  create_once(path);
  Secret secret = parse(path, read_private_file("local secret", path));
  secret.provided = false;
  return secret;
}

}  // namespace tacit::tcp
