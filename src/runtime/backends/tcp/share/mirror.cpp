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
constexpr const char* installed_name = "installed";  // lists the files that `install` has written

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

// Returns a link that would redirect a write, perhaps out of the entry's root.
std::optional<fs::path> find_link(const Entry& entry, const Roots& roots) {
  fs::path path = roots[entry.root];
  for (const fs::path& name : fs::path(entry.name).parent_path()) {
    path /= name;
    if (fs::is_symlink(path)) return path;
  }
  return std::nullopt;
}

void check_containment(const Entry& entry, const Roots& roots) {
  if (const auto link = find_link(entry, roots))
    fail("{} is a link, and its files differ from the first machine's; remove it", link->string());
}

// Also removes those of its directories within the root that become empty.
void remove_file(const Entry& file, const Roots& roots) {
  std::error_code ignored;
  fs::path name = file.name;
  while (!name.empty() && fs::remove(roots[file.root] / name, ignored)) name = name.parent_path();
}

// Moves a root, or else the content of a directory, which may be a mount point. Returns the new place.
std::optional<fs::path> move_aside(const fs::path& root, bool moves_content) {
  std::vector<fs::path> paths;
  if (moves_content) {
    for (const fs::path& path : fs::directory_iterator(root)) {
      if (!path.filename().native().starts_with(private_prefix)) paths.push_back(path);
    }
  } else {
    for (const fs::path& path : {root, private_target(root)}) {
      if (fs::exists(fs::symlink_status(path))) paths.push_back(path);
    }
  }
  if (paths.empty()) return std::nullopt;
  for (int number = 1;; ++number) {
    const fs::path place = paths.front().parent_path() / fmt::format("{}old{}", private_prefix, number);
    if (!fs::create_directory(place)) continue;
    for (const fs::path& path : paths) fs::rename(path, place / path.filename());
    return place;
  }
}

}  // namespace

// The default directory may move with the job's. Several jobs may share another one.
fs::path mirror_directory(const std::vector<std::string>& paths) {
  const std::string chosen = process_environment()("TACIT_MIRROR").value_or("");
  std::string names;
  for (const fs::path& root : make_roots(paths))
    names += (chosen.empty() ? root.lexically_relative(fs::current_path()) : root).string() + '\n';
  return fs::absolute(chosen.empty() ? fmt::format("{}mirror", private_prefix) : chosen) /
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

bool Mirror::is_locked(const fs::path& directory) {
  const File lock(directory / "lock", O_RDWR | O_CREAT);
  return flock(lock.descriptor(), LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK;
}

std::optional<Manifest> Mirror::manifest(Version version) const {
  return read_manifest(path_of(version));
}

void Mirror::collect(const Manifest& kept) {
  std::set<fs::path> used = {directory_ / "lock", directory_ / installed_name, path_of(Version::latest),
                             path_of(Version::previous)};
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
  fail<ErrorKind::io>("the copy of {} has the wrong checksum", file.path(roots_).string());
}

// `latest` is copied instead of renamed, so that it exists at all times.
void Mirror::commit(const Manifest& files, bool is_new_save) {
  const std::optional<Manifest> latest = manifest(Version::latest);
  if (latest == files) return;
  for (const Entry& file : files) {
    if (file.is_file() && !fs::exists(object(directory_, file)))
      fail<ErrorKind::io>("the copy of {} has been deleted from {}", file.path(roots_).string(),
                          directory_.string());
  }
  if (latest && is_new_save) write_manifest(*latest, path_of(Version::previous));
  write_manifest(files, path_of(Version::latest));
}

void Mirror::install(const Manifest& files, const std::function<void(const Manifest&)>& fetch) {
  const auto find_outdated = [&](const Roots& roots) {
    Manifest result = files;
    std::erase_if(result, [&](const Entry& entry) {
      const bool is_own_log = entry.is_log() && has_writer(entry.path(roots));
      return is_own_log || is_installed(entry, roots);
    });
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
  remove_superseded(files, outdated);
}

// Files that remained might be parts of a later checkpoint, from which the script would try to resume.
void Mirror::restore(const Manifest& files, const std::function<void(const fs::path&)>& on_moved) {
  for (const Entry& file : files) {
    if (file.is_file()) verify_object(file, digest_of(object(directory_, file), file.size, stop_));
  }
  commit(files, true);
  for (std::uint32_t index = 0; index < roots_.size(); ++index) {
    const bool is_link = std::ranges::count(files, Entry{index, "", "."}) > 0;
    if (const auto place = move_aside(roots_[index], !is_link && fs::is_directory(roots_[index])))
      on_moved(*place);
  }
  install(files, [](const Manifest&) {});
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

// On shared storage, a log may have grown since it was listed.
bool Mirror::is_installed(const Entry& entry, const Roots& roots) const {
  const fs::path path = entry.path(roots);
  std::error_code error;
  if (!entry.is_file())
    return is_root_link(entry) || fs::equivalent(path, roots[entry.root] / entry.link, error);
  const std::uint64_t size = fs::file_size(path, error);
  const bool may_match = !error && (entry.is_log() ? size >= entry.size : size == entry.size);
  return may_match && digest_of(path, entry.size, stop_) == entry.digest;
}

// Only the first machine's script deletes its old checkpoints. A copy stays if it has been modified, or if
// the first machine has nothing newer, because it may then be the only one.
void Mirror::remove_superseded(const Manifest& files, const Manifest& written) {
  const Manifest earlier = read_manifest(directory_ / installed_name).value_or(Manifest());
  std::int64_t newest_ns = 0;
  for (const Entry& file : without_logs(files)) newest_ns = std::max(newest_ns, file.modified_ns);
  Manifest superseded = missing_from(files, earlier);
  std::erase_if(superseded, [&](const Entry& file) { return file.modified_ns >= newest_ns; });
  for (const Entry& file : without_logs(superseded)) {
    if (file.is_file() && !find_link(file, roots_) && is_installed(file, roots_)) remove_file(file, roots_);
  }
  Manifest installed = missing_from(written, missing_from(superseded, earlier));
  installed.insert(installed.end(), written.begin(), written.end());
  std::ranges::sort(installed);
  if (installed != earlier) write_manifest(installed, directory_ / installed_name);
}

void Mirror::write_manifest(const Manifest& files, const fs::path& path) const {
  File file(directory_ / "manifest", O_WRONLY | O_CREAT | O_TRUNC);
  file.write(pack(files));
  file.replace(path);
}

std::optional<Manifest> Mirror::read_manifest(const fs::path& path) const {
  const std::optional<std::string> text = try_read_file(path);
  if (!text) return std::nullopt;
  auto files = unpack<Manifest>(*text);
  validate(files, roots_);
  return files;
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
