#include "backends/tcp/share/shared_paths.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>

#include "base/error.h"
#include "base/scope_exit.h"
#include "base/system.h"
#include "base/text.h"

namespace tacit::tcp {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view aside_prefix = ".tacit-old";

// Counts a dangling link too.
bool is_occupied(const fs::path& path) {
  std::error_code error;
  return fs::exists(fs::symlink_status(path, error));
}

// Renames a file, unless the new name is in use.
std::error_code rename_to_free_name(const fs::path& from, const fs::path& to) {
  int result = renameat2(AT_FDCWD, from.c_str(), AT_FDCWD, to.c_str(), RENAME_NOREPLACE);
  if (result != 0 && (errno == EINVAL || errno == ENOSYS)) {  // as on NFS
    if (is_occupied(to)) return std::make_error_code(std::errc::file_exists);
    result = std::rename(from.c_str(), to.c_str());
  }
  return {result == 0 ? 0 : errno, std::generic_category()};
}

void move_to_free_name(const fs::path& from, const fs::path& to) {
  fs::create_directories(to.parent_path());
  if (const std::error_code error = rename_to_free_name(from, to))
    fail<ErrorKind::io>("cannot move {} to {}: {}", from.string(), to.string(), error.message());
  sync_directory(to.parent_path());
}

// Returns 0 for a dangling link.
std::int64_t time_of(const fs::path& path) {
  return read_status({}, {path}).value_or(ManifestEntry()).modified_ns;
}

bool belongs_in(const Aside& aside, std::int64_t time_ns) {
  return std::ranges::binary_search(aside.times_ns, time_ns);
}

// Removes the directories between `path` and `top` that are empty.
void remove_empty_parents(const fs::path& path, const fs::path& top) {
  fs::path parent = path.parent_path();
  while (parent != top && is_within(parent, top) && rmdir(parent.c_str()) == 0) parent = parent.parent_path();
}

// Returns the sorted times of the files that are in the same directory as one of `paths`, or below it.
std::vector<std::int64_t> times_of_neighbors(const std::set<fs::path>& paths, const Roots& roots) {
  const Manifest files = without_logs(scan(roots));
  std::set<fs::path> directories;
  for (const ManifestEntry& file : files) {
    if (paths.contains(file.path(roots))) directories.insert(file.path(roots).parent_path());
  }
  std::set<std::int64_t> times_ns;
  for (const ManifestEntry& file : files) {
    for (fs::path path = file.path(roots); path.has_relative_path(); path = path.parent_path()) {
      if (directories.contains(path)) times_ns.insert(file.modified_ns);
    }
  }
  return {times_ns.begin(), times_ns.end()};
}

// Does nothing if the name is taken, or the file system has no hard links.
void link_into(const fs::path& aside, const fs::path& path) {
  if (!is_within(path, aside.parent_path()) || !fs::is_directory(aside)) return;
  const fs::path target = aside / path.lexically_relative(aside.parent_path());
  fs::create_directories(target.parent_path());
  if (link(path.c_str(), target.c_str()) != 0) remove_empty_parents(target, aside);
}

// Lists what is below a directory, parents first. Enters neither links nor tacit's own directories.
std::vector<fs::path> list_tree(const fs::path& directory) {
  std::vector<fs::path> paths;
  std::error_code error;
  fs::recursive_directory_iterator child(directory, fs::directory_options::skip_permission_denied, error);
  for (; child != fs::recursive_directory_iterator(); child.increment(error)) {
    paths.push_back(child->path());
    if (child->path().filename().native().starts_with(private_prefix)) child.disable_recursion_pending();
  }
  return paths;
}

// Returns a link that would redirect a write, perhaps out of the entry's root.
std::optional<fs::path> find_link(const ManifestEntry& entry, const Roots& roots) {
  fs::path path = roots[entry.root];
  for (const fs::path& name : fs::path(entry.name).parent_path()) {
    path /= name;
    if (fs::is_symlink(path)) return path;
  }
  return std::nullopt;
}

// Throws RuntimeError if writing the entry would need more than to vacate its path.
void check_place(const ManifestEntry& entry, const Roots& roots) {
  if (const auto link = find_link(entry, roots))
    fail("{} is a link, and its files differ from the first machine's; move it away", link->string());
  const fs::path path = entry.path(roots);
  std::error_code error;
  if (fs::is_directory(fs::symlink_status(path, error)))
    fail("{} is a directory, but not on the first machine; move it away", path.string());
  if (error == std::errc::not_a_directory)
    fail("a file is in the place of the directory {}; move it away", path.parent_path().string());
}

}  // namespace

// The prefix differs from that of another machine with the same storage.
SharedPaths::SharedPaths(const ShareSettings& settings, Mirror& mirror, Notify notify, std::stop_token stop)
    : settings_(settings),
      mirror_(mirror),
      notify_(std::move(notify)),
      stop_(std::move(stop)),
      latest_(mirror.checkpoint(Mirror::Version::latest)),
      latest_contents_(contents_of(latest_ ? latest_->files : Manifest())),
      latest_save_ns_(latest_ ? modified_ns(latest_->save.files) : 0),
      staging_prefix_(
          fmt::format("{}new-{:016x}-", private_prefix, fnv1a(host_name() + settings.mirror.string()))),
      ledger_(mirror.ledger()),
      roots_(settings.roots) {}

Manifest SharedPaths::find_outdated(Manifest files) const {
  std::erase_if(files, [this](const ManifestEntry& entry) { return has_same_content(entry, roots_, stop_); });
  return files;
}

bool SharedPaths::is_own_copy(const ManifestEntry& entry) const {
  const ManifestEntry* const copy = find_path(ledger_.copies, entry);
  if (copy == nullptr || find_link(entry, roots_)) return false;
  const std::optional<ManifestEntry> now = read_status(entry, roots_);
  return now && has_same_status(*copy, *now) && fs::is_symlink(entry.path(roots_)) != copy->is_file();
}

// Times are comparable only if the checkpoint and the copy come from the same machine.
bool SharedPaths::is_superseded(const ManifestEntry& copy) const {
  return latest_ && latest_->save.source == ledger_.source && copy.modified_ns < latest_save_ns_ &&
         !latest_contents_.contains(copy.digest);
}

// Only the first machine's script deletes old checkpoints. A copy that remained here might be the one from
// which this machine's script resumes.
void SharedPaths::install(const Offer& offer, const Manifest& outdated, Manifest abandoned,
                          const Fetch& fetch) {
  const Manifest redirected = redirect_links(offer.files, outdated);
  for (const ManifestEntry& copy : ledger_.copies) {
    if (!find_path(offer.files, copy) && is_own_copy(copy)) abandoned.push_back(copy);
  }
  replace(redirected, abandoned, fetch);
  ledger_.source = offer.save.source;
  ledger_.known_save = latest_ && !offer.save.includes(latest_->save) ? latest_->save.id() : 0;
  finish();
}

void SharedPaths::restore(const SharedCheckpoint& checkpoint) {
  const std::int64_t time_ns = modified_ns(checkpoint.files);
  Manifest outdated = redirect_links(checkpoint.files, find_outdated(checkpoint.files));
  std::erase_if(outdated,
                [this](const ManifestEntry& file) { return file.is_log() && has_writer(file.path(roots_)); });
  Manifest later = without_logs(scan(roots_));
  std::erase_if(later, [&](const ManifestEntry& entry) {
    const bool is_part = find_path(checkpoint.files, entry) ||
                         (find_path(checkpoint.local_files, entry) && !is_own_copy(entry));
    return is_part || entry.modified_ns <= time_ns || find_link(entry, roots_);
  });
  // A script that resumes from the newest directory would also select an empty one.
  const auto is_later = [&](const fs::path& path) {
    return fs::file_time_type::clock::to_sys(fs::last_write_time(path)).time_since_epoch() >
           std::chrono::nanoseconds(time_ns);
  };
  replace(outdated, later, [](const Manifest&) {});
  for (const fs::path& root : roots_) {
    for (const fs::path& path : list_tree(root)) {
      if (fs::is_directory(fs::symlink_status(path)) && is_later(path) && rmdir(path.c_str()) == 0)
        remove_empty_parents(path, root);
    }
  }
  if (ledger_.source == 0 && !ledger_.copies.empty()) ledger_.source = checkpoint.save.source;
  finish();
}

void SharedPaths::move_back(const fs::path& aside) {
  if (!aside.filename().native().starts_with(aside_prefix) || !fs::is_directory(aside))
    fail("{} is not a directory to which tacit has moved files", aside.string());
  if (fs::is_empty(aside)) fail("the files of {} have already been moved back", aside.string());
  const fs::path top = aside.parent_path();
  const std::vector<fs::path> paths(fs::recursive_directory_iterator(aside), {});
  std::vector<fs::path> targets;
  for (const fs::path& path : paths) targets.push_back(top / path.lexically_relative(aside));
  const auto is_this = [&](const Aside& other) { return other.path == aside; };
  std::erase_if(ledger_.unfinished, is_this);
  std::erase_if(ledger_.partial, is_this);
  plan_moves(targets);
  for (const fs::path& path : paths) {
    if (!is_occupied(path) || fs::is_directory(fs::symlink_status(path))) continue;
    const fs::path target = top / path.lexically_relative(aside);
    if (is_occupied(target)) move_aside(target, top);
    move_to_free_name(path, target);
    remove_empty_parents(path, aside);  // which stays, so that its name is not used again
  }
  finish();
}

Manifest SharedPaths::redirect_links(const Manifest& files, const Manifest& outdated) {
  for (const ManifestEntry& entry : files) {
    if (!entry.is_root_link() || std::ranges::count(outdated, entry.root, &ManifestEntry::root) == 0)
      continue;
    fs::path& root = roots_[entry.root];
    std::error_code ignored;
    const bool has_same_target = fs::canonical(root, ignored).filename() == entry.link;
    if (!has_same_target && !fs::is_directory(fs::symlink_status(root)))
      root = root.parent_path() / fmt::format("{}{}", private_prefix, root.filename().string());
  }
  Manifest result = files;
  std::erase_if(result, [&](const ManifestEntry& entry) {
    const bool is_redirected = roots_[entry.root] != settings_.roots[entry.root];
    return is_redirected ? has_same_content(entry, roots_, stop_) : !find_path(outdated, entry);
  });
  return result;
}

void SharedPaths::replace(Manifest outdated, const Manifest& unwanted, const Fetch& fetch) {
  std::set<fs::path> targets;  // two shared paths may overlap
  std::erase_if(outdated,
                [&](const ManifestEntry& entry) { return !targets.insert(entry.path(roots_)).second; });
  for (const ManifestEntry& entry : outdated) check_place(entry, roots_);
  fetch(outdated);
  // Links come last, so that they never lead to an incomplete checkpoint.
  std::stable_partition(outdated.begin(), outdated.end(), std::mem_fn(&ManifestEntry::is_file));
  remove_staged();  // of a process that has been killed
  const ScopeExit clean_up([this] { remove_staged(); });
  std::vector<fs::path> staged;
  for (const ManifestEntry& entry : outdated) staged.push_back(stage(entry));

  std::vector<fs::path> vacated(targets.begin(), targets.end());
  for (const ManifestEntry& entry : unwanted) vacated.push_back(entry.path(roots_));
  plan_moves(vacated);
  Manifest written;
  for (std::size_t index = 0; index < outdated.size(); ++index) {
    const ManifestEntry& entry = outdated[index];
    check_place(entry, roots_);  // again, because a link may have been written meanwhile
    vacate(entry);
    move_to_free_name(staged[index], entry.path(roots_));
    if (const auto copy = read_status(entry, roots_)) written.push_back(*copy);
  }
  for (std::size_t root = 0; root < roots_.size(); ++root) link_to_redirected(root);
  for (const ManifestEntry& entry : unwanted) {
    if (find_link(entry, roots_)) continue;
    vacate(entry);
    remove_empty_parents(entry.path(roots_), roots_[entry.root]);
  }

  std::ranges::sort(written);
  std::erase_if(ledger_.copies,
                [&](const ManifestEntry& copy) { return find_path(written, copy) || !is_own_copy(copy); });
  ledger_.copies.insert(ledger_.copies.end(), written.begin(), written.end());
  std::ranges::sort(ledger_.copies);
}

void SharedPaths::link_to_redirected(std::size_t root) {
  const fs::path& link = settings_.roots[root];
  std::error_code error;
  if (roots_[root] == link || fs::equivalent(link, roots_[root], error)) return;
  if (is_occupied(link)) move_aside(link, link.parent_path());
  fs::create_symlink(roots_[root].filename(), link);
}

// Creates no directory within a root, which a script might take for a checkpoint.
fs::path SharedPaths::stage(const ManifestEntry& entry) {
  const fs::path target = entry.path(roots_);
  fs::create_directories(roots_[entry.root].parent_path());
  fs::path directory = target.parent_path();
  while (!fs::is_directory(directory)) directory = directory.parent_path();
  fs::path path = directory / fmt::format("{}{:016x}", staging_prefix_, fnv1a(target.native()));
  if (!entry.is_file()) {
    fs::create_symlink((roots_[entry.root] / entry.link).lexically_relative(target.parent_path()), path);
    return path;
  }
  File copy(path, O_WRONLY | O_CREAT | O_EXCL);
  mirror_.read(entry, std::bind_front(&File::write, &copy));
  copy.set_modified(entry.modified_ns);
  fchmod(copy.descriptor(), entry.mode);
  copy.sync();
  return path;
}

void SharedPaths::remove_staged() const {
  std::error_code ignored;
  for (const fs::path& root : roots_) {
    std::vector<fs::path> paths = list_tree(root);
    for (fs::directory_iterator sibling(root.parent_path(), ignored); sibling != fs::directory_iterator();
         sibling.increment(ignored))
      paths.push_back(sibling->path());
    for (const fs::path& path : paths) {
      if (path.filename().native().starts_with(staging_prefix_)) fs::remove(path, ignored);
    }
  }
}

void SharedPaths::vacate(const ManifestEntry& entry) {
  const fs::path path = entry.path(roots_);
  if (!is_occupied(path)) return;
  if (is_own_copy(entry)) {
    const ManifestEntry& copy = *find_path(ledger_.copies, entry);
    const bool is_expendable =
        !copy.is_file() || (is_superseded(copy) && has_same_content(copy, roots_, stop_));
    if (is_expendable) return void(fs::remove(path));
  }
  // Outside the root, because a data loader might take a directory within it for another class or shard.
  const fs::path root = entry.name.empty() ? path : fs::canonical(roots_[entry.root]);
  move_aside(entry.name.empty() ? path : root / entry.name, root.parent_path());
}

void SharedPaths::plan_moves(const std::vector<fs::path>& paths) {
  for (const fs::path& path : paths) {
    if (is_occupied(path)) planned_times_ns_.push_back(time_of(path));
  }
  std::ranges::sort(planned_times_ns_);
  if (!planned_times_ns_.empty())
    neighbor_times_ns_ = times_of_neighbors({paths.begin(), paths.end()}, roots_);
}

// The ledger keeps an aside directory while a file that belongs in it is in the shared paths.
void SharedPaths::finish() {
  std::erase_if(ledger_.unfinished, [this](const Aside& aside) { return used_asides_.contains(aside.path); });
  const Manifest files = ledger_.unfinished.empty() && ledger_.partial.empty() ? Manifest() : scan(roots_);
  const auto is_done = [&](const Aside& aside) {
    return !is_occupied(aside.path) ||
           std::ranges::none_of(files, std::bind_front(belongs_in, aside), &ManifestEntry::modified_ns);
  };
  std::erase_if(ledger_.unfinished, is_done);
  std::erase_if(ledger_.partial, is_done);
  mirror_.set_ledger(ledger_);
}

void SharedPaths::move_aside(const fs::path& path, const fs::path& top) {
  const std::int64_t time_ns = time_of(path);
  for (const Aside& aside : ledger_.partial) {
    const auto change = std::ranges::find(ledger_.unfinished, aside.path, &Aside::path);
    const bool moves_there = change != ledger_.unfinished.end() && belongs_in(*change, time_ns);
    if (!moves_there && belongs_in(aside, time_ns)) link_into(aside.path, path);
  }
  for (const Aside& aside : ledger_.unfinished) {
    const bool is_near = is_within(fs::path(aside.path).parent_path(), top);
    if (is_near && belongs_in(aside, time_ns) && try_move(path, aside.path)) return;
  }
  const fs::path aside = create_aside(path, top);
  ledger_.unfinished.push_back({aside, planned_times_ns_});
  ledger_.partial.push_back({aside, neighbor_times_ns_});
  mirror_.set_ledger(ledger_);
  if (!try_move(path, aside)) fail<ErrorKind::io>("cannot move {} to {}", path.string(), aside.string());
}

bool SharedPaths::try_move(const fs::path& path, const fs::path& aside) {
  if (!is_within(path, aside.parent_path()) || !fs::is_directory(aside)) return false;
  if (used_asides_.insert(aside).second) {
    notify_(fmt::format(
        "to replace or remove this machine's {} of {}, tacit moves it to {}, with any other such files. To "
        "bring them back, run:\n  {}",
        path.string(), format_time(time_of(path)), aside.string(),
        settings_.restore_command({"--from", aside})));
  }
  const fs::path target = aside / path.lexically_relative(aside.parent_path());
  fs::create_directories(target.parent_path());
  if (rename_to_free_name(path, target)) {  // the name is taken, or the file is on another file system
    remove_empty_parents(target, aside);
    return false;
  }
  sync_directory(target.parent_path());
  return true;
}

// Creates the directory beside the file and moves it upward, which shows where the file can follow.
fs::path SharedPaths::create_aside(const fs::path& path, const fs::path& top) const {
  const fs::path created = path.parent_path() / (staging_prefix_ + "aside");
  fs::create_directory(created);
  fs::permissions(created, fs::perms::owner_all);  // the files' directories may have been private
  fs::path parent = top;
  for (const fs::path& name : path.lexically_relative(top)) {
    for (int number = 1;; ++number) {
      fs::path aside = parent / fmt::format("{}{}", aside_prefix, number);
      if (is_occupied(aside)) continue;
      if (!rename_to_free_name(created, aside)) return aside;
      if (!is_occupied(aside)) break;  // otherwise another machine with this storage has been faster
    }
    parent /= name;
  }
  fail<ErrorKind::io>("cannot create a directory beside {}", path.string());
}

}  // namespace tacit::tcp
