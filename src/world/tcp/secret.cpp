#include "world/tcp/secret.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <charconv>
#include <cstring>
#include <memory>

#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr std::size_t most_bytes = 1 << 16;

// Errors never include the text, which may be most of a secret.
Secret parse(const std::string& where, const std::string& text) {
  Secret secret;
  secret.given = true;
  bool right = text.size() == 2 * secret.bytes.size();
  for (std::size_t k = 0; right && k < secret.bytes.size(); ++k) {
    unsigned char byte = 0;
    const char* const digits = text.data() + 2 * k;
    right = std::from_chars(digits, digits + 2, byte, 16).ptr == digits + 2;
    secret.bytes[k] = std::byte{byte};
  }
  if (!right) {
    fail("{} must contain 64 hexadecimal digits, got {} characters; to create a secret, {}", where, text.size(),
         how_to_make_a_secret);
  }
  if (secret.bytes == decltype(secret.bytes){}) fail("{} is all zeros; generate a new secret", where);
  return secret;
}

// Checks the descriptor rather than the path, which could be replaced after the check.
void judge(int descriptor, const std::string& what, const std::string& path) {
  struct stat about {};
  if (fstat(descriptor, &about) != 0) fail("{}: cannot stat '{}': {}", what, path, std::strerror(errno));
  if (!S_ISREG(about.st_mode)) fail("{}: '{}' is not a regular file", what, path);
  if (about.st_uid != geteuid()) {
    fail("{}: '{}' must be owned by the current user (uid {}), but is owned by uid {}; copy it and run `chmod 600`",
         what, path, geteuid(), about.st_uid);
  }
  if ((about.st_mode & 077) != 0) {
    fail("{}: '{}' must be accessible only to its owner, but has mode {:o}; run `chmod 600 {}`", what, path,
         about.st_mode & 0777, path);
  }
}

// Safe against concurrent processes: the first to link its file wins.
void make_once(const std::string& path) {
  if (access(path.c_str(), F_OK) == 0) return;
  const std::string text = random_hex(sizeof Secret::bytes);
  const std::string draft = fmt::format("{}.{}.{}", path, getpid(), gettid());
  const int file = open(draft.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC | O_NOFOLLOW, 0600);
  const bool written =
      file >= 0 && ::write(file, text.data(), text.size()) == static_cast<ssize_t>(text.size());
  if (file >= 0) close(file);
  if (written) [[maybe_unused]]
    const int linked = link(draft.c_str(), path.c_str());
  unlink(draft.c_str());
  if (!written) fail("cannot write {}: {}", draft, std::strerror(errno));
}

// Returns the secret shared by this user's processes on this machine, creating it on first use.
Secret local_secret() {
  const std::string folder = "/tmp/tacit-" + std::to_string(geteuid()), path = folder + "/secret";
  mkdir(folder.c_str(), 0700);
  struct stat about {};
  if (lstat(folder.c_str(), &about) != 0 || !S_ISDIR(about.st_mode) || about.st_uid != geteuid() ||
      (about.st_mode & 077) != 0) {
    fail(
        "{} must be a directory that only the current user can access, because it holds the local secret; remove it, or {}",
        folder, how_to_make_a_secret);
  }
  make_once(path);
  Secret secret = parse(path, read_private("local secret", path));
  secret.given = false;
  return secret;
}

}  // namespace

std::string read_private(const std::string& what, const std::string& path) {
  const int descriptor = open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK);
  if (descriptor < 0) fail("{}: cannot open '{}': {}", what, path, std::strerror(errno));
  const std::unique_ptr<const int, void (*)(const int*)> closing(&descriptor,
                                                                 [](const int* at) { close(*at); });
  judge(descriptor, what, path);
  std::string text(most_bytes, '\0');
  std::size_t size = 0;
  while (size < text.size()) {
    const ssize_t got = ::read(descriptor, text.data() + size, text.size() - size);
    if (got < 0) fail("{}: cannot read '{}': {}", what, path, std::strerror(errno));
    if (got == 0) break;
    size += static_cast<std::size_t>(got);
  }
  text.resize(size);
  return text;
}

Secret find_secret(const Environment& environment) {
  if (const auto text = environment("TACIT_SECRET"); text && !text->empty())
    return parse("TACIT_SECRET", *text);
  const auto path = environment("TACIT_SECRET_FILE");
  if (!path || path->empty()) return {};
  std::string text = read_private("TACIT_SECRET_FILE", *path);
  while (!text.empty() && (text.back() == '\n' || text.back() == '\r')) text.pop_back();
  return parse("TACIT_SECRET_FILE '" + *path + "'", text);
}

Secret secret_of(const Environment& environment) {
  const Secret secret = find_secret(environment);
  return secret.given ? secret : local_secret();
}

}  // namespace tacit::tcp
