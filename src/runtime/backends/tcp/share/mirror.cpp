#include "backends/tcp/share/mirror.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/file.h>
#include <sys/stat.h>

#include <algorithm>
#include <array>
#include <set>

#include "backends/identity.h"
#include "backends/tcp/messages.h"
#include "base/error.h"
#include "base/system.h"
#include "base/text.h"

namespace tacit::tcp {
namespace {

namespace fs = std::filesystem;

constexpr const char* relocation_hint = "TACIT_MIRROR selects another directory";

fs::path create_mirror_directory(fs::path directory) {
  std::error_code error;
  fs::create_directories(directory, error);
  if (error)
    fail<ErrorKind::io>("cannot create {}: {}; {}", directory.string(), error.message(), relocation_hint);
  return directory;
}

// Returns the directory to which this machine's root links, if the first machine's is a link.
fs::path private_target(const fs::path& root) {
  return root.parent_path() / fmt::format("{}{}", private_prefix, root.filename().string());
}

bool is_root_link(const Entry& entry) {
  return !entry.is_file() && entry.name.empty();
}

// Throws Error if a link would lead a write out of the entry's root.
void check_containment(const Entry& entry, const Roots& roots) {
  if (entry.name.empty()) return;
  const fs::path parent = entry.path(roots).parent_path();
  const fs::path relative =
      fs::weakly_canonical(parent).lexically_relative(fs::weakly_canonical(roots[entry.root]));
  if (*relative.begin() == "..")
    fail("{} is a link out of the shared path, and its files differ from the first machine's; remove it",
         parent.string());
}

fs::path unused_name(const fs::path& path) {
  for (int number = 1;; ++number) {
    fs::path name = fmt::format("{}.old{}", path.string(), number);
    if (!fs::exists(fs::symlink_status(name))) return name;
  }
}

}  // namespace

fs::path mirror_directory(const std::vector<std::string>& paths) {
  std::string names;
  for (const std::string& path : paths) names += (fs::path(path) / "").lexically_normal().string() + '\n';
  const std::string parent = process_environment()("TACIT_MIRROR").value_or("");
  return fs::absolute(parent.empty() ? fmt::format("{}mirror", private_prefix) : parent) /
         fmt::format("{}{:016x}", private_prefix, fnv1a(names));
}

Mirror::Mirror(fs::path directory, Roots roots, std::stop_token stop)
    : directory_(create_mirror_directory(std::move(directory))),
      roots_(std::move(roots)),
      stop_(std::move(stop)),
      lock_(directory_ / "lock", O_RDWR | O_CREAT) {
  while (flock(lock_.descriptor(), LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK) {
    if (!sleep_unless_stopped(0.05, stop_)) fail<ErrorKind::interrupted>("the copy has been stopped");
  }
}

// A fork of this process may have inherited the descriptor.
Mirror::~Mirror() {
  flock(lock_.descriptor(), LOCK_UN);
}

std::optional<Manifest> Mirror::manifest(Version version) const {
  const std::optional<std::string> text = try_read_file(path_of(version));
  if (!text) return std::nullopt;
  auto files = unpack<Manifest>(*text);
  validate(files, roots_);
  return files;
}

void Mirror::collect(const Manifest& kept) {
  std::set<fs::path> used = {directory_ / "lock", path_of(Version::latest), path_of(Version::previous)};
  for (const auto& files : {manifest(Version::latest), manifest(Version::previous), std::optional(kept)}) {
    for (const Entry& file : files.value_or(Manifest()))
      used.insert({object(directory_, file), partial(file)});
  }
  for (const fs::path& path : fs::directory_iterator(directory_)) {
    if (!used.contains(path)) fs::remove(path);
  }
}

void Mirror::reserve(const Manifest& files, const Manifest& kept) {
  Manifest all = kept;
  all.insert(all.end(), files.begin(), files.end());
  collect(all);
  const std::uint64_t needed = 2 * missing_bytes(files);
  if (fs::space(directory_).available >= needed) return;
  fs::remove(path_of(Version::previous));
  collect(all);
  if (fs::space(directory_).available < needed) {
    fail<ErrorKind::io>("{} needs {:.1f} MB of free space; {}", directory_.parent_path().string(),
                        1e-6 * static_cast<double>(needed), relocation_hint);
  }
}

std::uint64_t Mirror::missing_bytes(const Manifest& files) const {
  std::set<std::string> counted;
  std::uint64_t bytes = 0;
  for (const Entry& file : files) {
    if (file.digest.empty()) {
      bytes += file.size;
    } else if (!fs::exists(object(directory_, file)) && counted.insert(file.digest).second) {
      bytes += file.size - received_bytes(file);
    }
  }
  return bytes;
}

std::string Mirror::import(const Entry& file) {
  File copy(directory_ / "import", O_WRONLY | O_CREAT | O_TRUNC);
  Digester digester;
  const auto append = [&](std::string_view bytes) {
    digester.add(bytes);
    copy.write(bytes);
  };
  File(file.path(roots_), O_RDONLY).read(0, file.size, append, stop_);
  Entry imported = file;
  imported.digest = digester.finish();
  copy.replace(object(directory_, imported));
  return imported.digest;
}

void Mirror::import_identical(const Manifest& files) {
  for (const Entry& file : files) {
    if (file.is_file() && !fs::exists(object(directory_, file)) && is_installed(file, roots_)) import(file);
  }
}

void Mirror::receive(const Entry& file, const Source& source) {
  if (!file.is_file() || fs::exists(object(directory_, file))) return;
  const std::uint64_t offset = received_bytes(file);
  File copy(partial(file), O_RDWR | O_CREAT | O_APPEND);
  Digester digester;
  copy.read(0, offset, std::bind_front(&Digester::add, &digester), stop_);
  source(file, offset, [&](std::string_view bytes) {
    digester.add(bytes);
    copy.write(bytes);
  });
  if (digester.finish() == file.digest) return copy.replace(object(directory_, file));
  fs::remove(partial(file));
  fail<ErrorKind::peer_lost>("the copy of {} has the wrong checksum", file.path(roots_).string());
}

// `latest` is copied instead of renamed, so that it exists at all times.
void Mirror::commit(const Manifest& files) {
  const std::optional<Manifest> latest = manifest(Version::latest);
  if (latest == files || manifest(Version::previous) == files) return;
  for (const Entry& file : files) {
    if (file.is_file() && !fs::exists(object(directory_, file)))
      fail<ErrorKind::io>("the copy of {} has been deleted from {}", file.path(roots_).string(),
                          directory_.string());
  }
  const auto write = [this](const Manifest& content, Version version) {
    File file(directory_ / "manifest", O_WRONLY | O_CREAT | O_TRUNC);
    file.write(pack(content));
    file.replace(path_of(version));
  };
  if (latest) write(*latest, Version::previous);
  write(files, Version::latest);
}

void Mirror::install(const Manifest& files, const std::function<void(const Manifest&)>& fetch) {
  const auto find_outdated = [&](const Roots& roots) {
    Manifest result = files;
    std::erase_if(result, [&](const Entry& entry) { return is_installed(entry, roots); });
    return result;
  };
  Manifest outdated = find_outdated(roots_);
  Roots roots = roots_;
  for (const Entry& entry : files) {  // this machine's own link may lead to an older checkpoint
    const bool is_outdated =
        is_root_link(entry) && std::ranges::count(outdated, entry.root, &Entry::root) > 0;
    if (is_outdated && !fs::is_directory(fs::symlink_status(roots_[entry.root])))
      roots[entry.root] = private_target(roots_[entry.root]);
  }
  if (roots != roots_) outdated = find_outdated(roots);
  fetch(outdated);
  for (const Entry& entry : outdated) {
    if (entry.is_file()) write_file(entry, roots);
  }
  for (const Entry& entry : outdated) {  // last, so that a link never leads to an incomplete checkpoint
    if (entry.is_file()) continue;
    check_containment(entry, roots);
    write_link(entry.path(roots), roots[entry.root] / entry.link);
  }
  for (std::size_t root = 0; root < roots.size(); ++root) {
    if (roots[root] != roots_[root]) write_link(roots_[root], roots[root]);
  }
}

// Files that remained might be parts of a later checkpoint, from which the script would try to resume.
std::vector<fs::path> Mirror::restore(const Manifest& files) {
  for (const Entry& file : files) {
    if (file.is_file()) verify_object(file, digest_of(object(directory_, file), file.size, stop_));
  }
  for (std::uint32_t index = 0; fs::path & root : roots_) {
    const bool is_link = std::ranges::count(files, Entry{index++, "", "."}) > 0;
    if (!is_link && fs::is_directory(root)) root = fs::canonical(root);
    if (*fs::canonical(directory_).lexically_relative(root).begin() != "..")
      fail("{} contains the mirror, so restore it in another directory, with TACIT_MIRROR={}", root.string(),
           directory_.parent_path().string());
  }
  std::vector<fs::path> moved;
  for (const fs::path& root : roots_) {
    const fs::file_status status = fs::symlink_status(root);
    if (!fs::exists(status) || (fs::is_directory(status) && fs::is_empty(root))) continue;
    std::error_code error;
    fs::rename(root, moved.emplace_back(unused_name(root)), error);
    if (error)
      fail<ErrorKind::io>("cannot rename {}: {}; move its files away", root.string(), error.message());
  }
  install(files, [](const Manifest&) {});
  return moved;
}

fs::path Mirror::path_of(Version version) const {
  return directory_ / (version == Version::latest ? "latest" : "previous");
}

fs::path Mirror::partial(const Entry& file) const {
  return directory_ / (file.digest + ".partial");
}

std::uint64_t Mirror::received_bytes(const Entry& file) const {
  return fs::exists(partial(file)) ? std::min<std::uint64_t>(fs::file_size(partial(file)), file.size) : 0;
}

bool Mirror::is_installed(const Entry& entry, const Roots& roots) const {
  const fs::path path = entry.path(roots);
  std::error_code error;
  if (!entry.is_file())
    return is_root_link(entry) || fs::equivalent(path, roots[entry.root] / entry.link, error);
  return fs::file_size(path, error) == entry.size && !error &&
         digest_of(path, entry.size, stop_) == entry.digest;
}

void Mirror::write_file(const Entry& file, const Roots& roots) {
  check_containment(file, roots);
  File copy(prepare_beside(file.path(roots)), O_WRONLY | O_CREAT | O_EXCL);
  Digester digester;
  const auto append = [&](std::string_view bytes) {
    digester.add(bytes);
    copy.write(bytes);
  };
  File(object(directory_, file), O_RDONLY).read(0, file.size, append, stop_);
  verify_object(file, digester.finish());
  const timespec time{file.modified_ns / 1'000'000'000, file.modified_ns % 1'000'000'000};
  futimens(copy.descriptor(), std::array{time, time}.data());
  fchmod(copy.descriptor(), file.mode);
  copy.replace(file.path(roots));
}

void Mirror::write_link(const fs::path& path, const fs::path& target) const {
  if (fs::is_directory(fs::symlink_status(path)))
    fail("the directory {} is a link on the first machine; remove it", path.string());
  const fs::path link = prepare_beside(path);
  fs::create_symlink(fs::relative(target, path.parent_path()), link);
  fs::rename(link, path);
}

// Returns an unused name, which differs from that of another machine with the same storage.
fs::path Mirror::prepare_beside(const fs::path& path) const {
  fs::create_directories(path.parent_path());
  fs::path name =
      path.parent_path() / fmt::format("{}{:016x}", private_prefix, fnv1a(host_name() + directory_.string()));
  fs::remove(name);
  return name;
}

void Mirror::verify_object(const Entry& file, const std::string& digest) {
  if (digest == file.digest) return;
  fs::remove(object(directory_, file));
  fail<ErrorKind::io>("the mirror's copy of {} is damaged", file.path(roots_).string());
}

}  // namespace tacit::tcp
