#include "backends/tcp/share/mirror.h"

#include <fcntl.h>
#include <fmt/ranges.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <set>

#include "backends/tcp/network/messages.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

namespace fs = std::filesystem;

constexpr const char* relocation_hint = "TACIT_MIRROR selects another directory";

// Returns whether another user could replace what is in a directory. Trusts the owner's group.
bool is_open_to_others(const fs::path& directory) {
  const auto is_trusted = [](const struct stat& status) {
    return status.st_uid == geteuid() || status.st_uid == 0;
  };
  struct stat link {};
  struct stat status {};
  if (lstat(directory.c_str(), &link) != 0 || stat(directory.c_str(), &status) != 0) return true;
  return !is_trusted(link) || !is_trusted(status) || (status.st_mode & (S_IWOTH | S_ISVTX)) == S_IWOTH;
}

bool is_own_directory(const fs::path& path) {
  struct stat status {};
  return lstat(path.c_str(), &status) == 0 && S_ISDIR(status.st_mode) && status.st_uid == geteuid();
}

// Its name is predictable, and its parent may be a directory like /tmp. Another user who could write to it
// could redirect tacit's writes, or supply the checkpoint that the script loads.
fs::path create_private_directory(fs::path directory) {
  std::error_code error;
  const fs::path parent = directory.parent_path();
  if (fs::create_directories(parent, error))
    fs::permissions(parent, fs::perms::others_write, fs::perm_options::remove, error);
  if (!error && is_open_to_others(parent))
    fail<ErrorKind::io>("another user could replace a mirror in {}; {}", parent.string(), relocation_hint);
  if (!error && mkdir(directory.c_str(), S_IRWXU) != 0 && errno != EEXIST)
    error.assign(errno, std::generic_category());
  if (error)
    fail<ErrorKind::io>("cannot create {}: {}; {}", directory.string(), error.message(), relocation_hint);
  if (!is_own_directory(directory))
    fail<ErrorKind::io>("the mirror {} is a link, or belongs to another user; {}", directory.string(),
                        relocation_hint);
  chmod(directory.c_str(), S_IRWXU);  // `cp -r` may have opened it
  return directory;
}

// Returns whether a path is an object, or a part of one.
bool is_object(const fs::path& path) {
  const std::string name = path.stem();
  return name == "import" || is_digest(name);
}

fs::path path_of(const fs::path& mirror, Mirror::Version version) {
  return mirror / (version == Mirror::Version::latest ? "latest" : "previous");
}

template <class Record>
std::optional<Record> read_record(const fs::path& path) {
  const std::optional<std::string> bytes = try_read_file(path);
  if (!bytes && errno == ENOENT) return std::nullopt;
  if (!bytes) fail<ErrorKind::io>("cannot read {}: {}", path.string(), std::strerror(errno));
  try {
    return unpack<Record>(*bytes);
  } catch (const RuntimeError&) {
    fail<ErrorKind::io>("{} is damaged; move the directory {} away", path.string(),
                        path.parent_path().string());
  }
}

// Returns nothing unless the directory is a mirror with a checkpoint. Records are replaced atomically, so
// this needs no lock.
std::optional<OtherCheckpoint> read_other_mirror(const fs::path& directory, const ShareSettings& own) {
  if (!directory.filename().native().starts_with(private_prefix) || !is_own_directory(directory))
    return std::nullopt;
  const auto paths = read_record<std::vector<std::string>>(directory / "paths");
  auto checkpoint = read_record<SharedCheckpoint>(path_of(directory, Mirror::Version::latest));
  if (!paths || !checkpoint) return std::nullopt;
  ShareSettings settings = own;
  settings.mirror = directory;
  settings.paths = *paths;
  settings.names = fmt::format("{}", fmt::join(*paths, ", "));
  settings.roots.clear();
  for (const std::string& path : *paths) settings.roots.push_back(make_roots({own.directory / path}).front());
  for (Manifest* files : {&checkpoint->files, &checkpoint->save.files, &checkpoint->local_files}) {
    validate(*files, settings.roots);
    *files = change_roots(*files, settings.roots, own.roots);
  }
  return OtherCheckpoint{settings, *checkpoint};
}

}  // namespace

Mirror::Mirror(const ShareSettings& settings, std::stop_token stop)
    : settings_(settings),
      directory_(create_private_directory(settings.mirror)),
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

bool Mirror::is_locked(const ShareSettings& settings) {
  const File lock(create_private_directory(settings.mirror) / "lock", O_RDWR | O_CREAT);
  return flock(lock.descriptor(), LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK;
}

void Mirror::write_record(const fs::path& path, const std::string& bytes) {
  File file(directory_ / "record", O_WRONLY | O_CREAT | O_TRUNC);
  file.write(bytes);
  file.replace(path);
}

std::uint64_t Mirror::id() {
  if (const auto id = read_record<std::uint64_t>(directory_ / "id")) return *id;
  const std::uint64_t id = make_id();
  write_record(directory_ / "id", pack(id));
  return id;
}

std::optional<SharedCheckpoint> Mirror::checkpoint(Version version) const {
  auto checkpoint = read_record<SharedCheckpoint>(path_of(directory_, version));
  if (checkpoint) validate(checkpoint->files, settings_.roots);
  return checkpoint;
}

Ledger Mirror::ledger() const {
  return read_record<Ledger>(directory_ / "ledger").value_or(Ledger());
}

void Mirror::set_ledger(const Ledger& ledger) {
  if (ledger != this->ledger()) write_record(directory_ / "ledger", pack(ledger));
}

void Mirror::record_choice() {
  write_record(directory_ / "chosen", "");
}

bool Mirror::take_choice() {
  return fs::remove(directory_ / "chosen");
}

void Mirror::record_finish(const ShareSettings& settings) {
  File file(settings.mirror / "finishing", O_WRONLY | O_CREAT | O_TRUNC);
  file.write(pack(without_logs(scan(settings.roots))));
  file.replace(settings.mirror / "finished");
}

bool Mirror::has_finished_with(const Manifest& files) const {
  return read_record<Manifest>(directory_ / "finished") == without_logs(files);
}

void Mirror::collect(const Manifest& kept) {
  std::set<std::string> used = contents_of(kept);
  for (const Version version : {Version::latest, Version::previous})
    used.merge(contents_of(checkpoint(version).value_or(SharedCheckpoint()).files));
  for (const fs::path& path : fs::directory_iterator(directory_)) {
    if (is_object(path) && !used.contains(path.stem())) fs::remove(path);
  }
}

void Mirror::reserve(const Manifest& files, const Manifest& kept) {
  Manifest all = kept;
  all.insert(all.end(), files.begin(), files.end());
  collect(all);
  const std::uint64_t needed = 2 * missing_bytes(files);
  if (fs::space(directory_).available >= needed) return;
  if (fs::exists(path_of(directory_, Version::latest))) fs::remove(path_of(directory_, Version::previous));
  collect(all);
  if (fs::space(directory_).available < needed) {
    fail<ErrorKind::io>("{} needs {:.1f} MB of free space; {}", directory_.parent_path().string(),
                        1e-6 * static_cast<double>(needed), relocation_hint);
  }
}

std::uint64_t Mirror::missing_bytes(const Manifest& files) const {
  std::set<std::string> counted;
  std::uint64_t bytes = 0;
  for (const ManifestEntry& file : files) {
    if (file.digest.empty()) {
      bytes += file.size;
    } else if (!fs::exists(object(directory_, file)) && counted.insert(file.digest).second) {
      bytes += file.size - received_bytes(file);
    }
  }
  return bytes;
}

std::string Mirror::import(const ManifestEntry& file) {
  File copy(directory_ / "import", O_WRONLY | O_CREAT | O_TRUNC);
  Digester digester;
  const auto append = [&](std::string_view bytes) {
    digester.add(bytes);
    copy.write(bytes);
  };
  File(file.path(settings_.roots), O_RDONLY).read(0, file.size, append, stop_);
  ManifestEntry imported = file;
  imported.digest = digester.finish();
  copy.replace(object(directory_, imported));
  return imported.digest;
}

void Mirror::import_identical(const Manifest& files) {
  for (const ManifestEntry& file : files) {
    if (file.is_file() && !fs::exists(object(directory_, file)) &&
        has_same_content(file, settings_.roots, stop_))
      import(file);
  }
}

void Mirror::receive(const ManifestEntry& file, const Source& source) {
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
  fail<ErrorKind::io>("the copy of {} has the wrong checksum", file.path(settings_.roots).string());
}

void Mirror::read(const ManifestEntry& file, const ByteSink& sink) {
  Digester digester;
  const auto pass_on = [&](std::string_view bytes) {
    digester.add(bytes);
    sink(bytes);
  };
  File(object(directory_, file), O_RDONLY).read(0, file.size, pass_on, stop_);
  if (digester.finish() == file.digest) return;
  fs::remove(object(directory_, file));
  fail<ErrorKind::io>("the mirror's copy of {} is damaged", file.path(settings_.roots).string());
}

// The latest record is copied instead of renamed, so that it exists at all times.
void Mirror::commit(const SharedCheckpoint& checkpoint) {
  const std::optional<SharedCheckpoint> latest = this->checkpoint(Version::latest);
  const bool is_same_save = latest && latest->save.id() == checkpoint.save.id();
  if (is_same_save && latest->files == checkpoint.files && latest->save.source == checkpoint.save.source)
    return;
  for (const ManifestEntry& file : checkpoint.files) {
    if (file.is_file() && !fs::exists(object(directory_, file)))
      fail<ErrorKind::io>("the copy of {} has been deleted from {}", file.path(settings_.roots).string(),
                          directory_.string());
  }
  if (!latest) write_record(directory_ / "paths", pack(settings_.key));
  if (latest && !is_same_save) write_record(path_of(directory_, Version::previous), pack(*latest));
  write_record(path_of(directory_, Version::latest), pack(checkpoint));
}

void Mirror::retire_latest() {
  fs::rename(path_of(directory_, Version::latest), path_of(directory_, Version::previous));
}

std::vector<OtherCheckpoint> Mirror::find_lost_in_others(const Manifest& files) const {
  std::vector<OtherCheckpoint> lost;
  std::error_code unreadable;
  for (const fs::path& directory : fs::directory_iterator(directory_.parent_path(), unreadable)) {
    if (directory.filename() == directory_.filename()) continue;
    const std::optional<OtherCheckpoint> other = read_other_mirror(directory, settings_);
    if (other && !other->checkpoint.survives_in(files)) lost.push_back(*other);
  }
  return lost;
}

void Mirror::retire(const OtherCheckpoint& other) {
  const fs::path& directory = other.settings.mirror;
  std::error_code ignored;  // another machine with this storage may have been faster
  fs::rename(path_of(directory, Version::latest), path_of(directory, Version::previous), ignored);
}

fs::path Mirror::partial(const ManifestEntry& file) const {
  return directory_ / (file.digest + ".partial");
}

std::uint64_t Mirror::received_bytes(const ManifestEntry& file) const {
  return fs::exists(partial(file)) ? std::min<std::uint64_t>(fs::file_size(partial(file)), file.size) : 0;
}

bool has_same_content(const ManifestEntry& entry, const Roots& roots, const std::stop_token& stop) {
  const fs::path path = entry.path(roots);
  std::error_code error;
  if (!entry.is_file())
    return entry.is_root_link() || fs::equivalent(path, roots[entry.root] / entry.link, error);
  const std::uint64_t size = fs::file_size(path, error);
  return !error && size == entry.size && digest_of(path, size, stop) == entry.digest;
}

}  // namespace tacit::tcp
