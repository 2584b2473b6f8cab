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

bool is_within(const fs::path& path, const fs::path& directory) {
  return std::ranges::mismatch(directory, path).in1 == directory.end();
}

// Removes the directories between `path` and `top` that are empty.
void remove_empty_parents(const fs::path& path, const fs::path& top) {
  fs::path parent = path.parent_path();
  while (parent != top && is_within(parent, top) && rmdir(parent.c_str()) == 0) parent = parent.parent_path();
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
std::optional<fs::path> find_link(const Entry& entry, const Roots& roots) {
  fs::path path = roots[entry.root];
  for (const fs::path& name : fs::path(entry.name).parent_path()) {
    path /= name;
    if (fs::is_symlink(path)) return path;
  }
  return std::nullopt;
}

// Throws Error if writing the entry would need more than to vacate its path.
void check_place(const Entry& entry, const Roots& roots) {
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
      const std::int64_t time_ns = read_status({}, {path}).value_or(Entry()).modified_ns;
  notify_(fmt::format(
      "this machine's {} of {} is being replaced or removed. It moves to {}, with any other such files. To "
      "bring them back, run:\n  {}",
      path.string(), format_time(time_ns), aside.string(), settings_.restore_command({"--from", aside})));
  move_to_free_name(path, aside / path.lexically_relative(aside.parent_path()));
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
