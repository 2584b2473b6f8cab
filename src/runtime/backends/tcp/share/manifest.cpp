#include "backends/tcp/share/manifest.h"

#include <fnmatch.h>
#include <sys/stat.h>

#include <algorithm>
#include <array>
#include <ctime>
#include <set>

#include "backends/tcp/messages.h"
#include "backends/tcp/share/file.h"
#include "base/error.h"

namespace tacit::tcp {
namespace {

namespace fs = std::filesystem;

bool is_plain_name(const std::string& name) {
  const fs::path path(name);
  const auto is_special = [](const fs::path& part) {
    return part.empty() || part == "." || part == ".." || part.native().starts_with(private_prefix);
  };
  return path.is_relative() && name.find('\0') == std::string::npos && std::ranges::none_of(path, is_special);
}

// Lists one root. The script may change it meanwhile, so entries that have vanished are skipped.
class Scanner {
 public:
  Scanner(std::uint32_t root, Manifest& files) : root_(root), files_(files) {}

  void visit(const fs::path& path, const fs::path& name) {
    struct stat status {};
    if (stat(path.c_str(), &status) != 0) return;
    if (S_ISDIR(status.st_mode)) return visit_directory(path, name);
    if (!S_ISREG(status.st_mode)) return;
    files_.push_back({.root = root_,
                      .name = name,
                      .size = static_cast<std::uint64_t>(status.st_size),
                      .modified_ns = status.st_mtim.tv_sec * 1'000'000'000 + status.st_mtim.tv_nsec,
                      .mode = status.st_mode & 0777});
  }

 private:
  void visit_directory(const fs::path& path, const fs::path& name) {
    std::error_code error;
    const fs::path target = fs::canonical(path, error);
    if (error) return;
    if (fs::is_symlink(path, error) && parents_.empty()) {
      if (target.parent_path() == fs::canonical(path.parent_path(), error))
        files_.push_back({root_, "", "."});
    } else if (fs::is_symlink(path, error)) {
      const std::string link = target.lexically_relative(parents_.front());
      if (link == "." || is_plain_name(link)) return files_.push_back({root_, name, link});
    }
    if (std::ranges::count(parents_, target) > 0) return;
    parents_.push_back(target);
    for (fs::directory_iterator child(path, error); child != fs::directory_iterator();
         child.increment(error)) {
      const fs::path own = child->path().filename();
      if (!own.native().starts_with(private_prefix)) visit(child->path(), name / own);
    }
    if (error && error != std::errc::no_such_file_or_directory)
      fail<ErrorKind::io>("cannot list {}: {}", path.string(), error.message());
    parents_.pop_back();
  }

  const std::uint32_t root_;
  Manifest& files_;
  std::vector<fs::path> parents_;  // canonical, beginning with the root
};

}  // namespace

bool Entry::is_log() const {
  constexpr std::array patterns = {"*.log",         "*.out",        "*.err",           "*.csv",
                                   "*.csv.partial", "*.jsonl",      "*.jsonl.partial", "*.wandb",
                                   "*log*.txt*",    "metrics.json", "*tfevents*"};
  const std::string own = fs::path(name).filename();
  return std::ranges::any_of(patterns, [&](const char* one) { return fnmatch(one, own.c_str(), 0) == 0; });
}

fs::path Entry::path(const Roots& roots) const {
  return name.empty() ? roots.at(root) : roots.at(root) / name;
}

Roots make_roots(const std::vector<std::string>& paths) {
  Roots roots;
  for (const std::string& path : paths) {
    const fs::path root = fs::absolute(path).lexically_normal();
    roots.push_back(root.has_filename() ? root : root.parent_path());
  }
  return roots;
}

Manifest scan(const Roots& roots) {
  Manifest files;
  for (std::uint32_t root = 0; root < roots.size(); ++root) Scanner(root, files).visit(roots[root], "");
  std::ranges::sort(files);
  return files;
}

Manifest without_logs(Manifest files) {
  std::erase_if(files, std::mem_fn(&Entry::is_log));
  return files;
}

Manifest missing_from(const Manifest& files, Manifest entries) {
  std::set<std::pair<std::uint32_t, std::string_view>> paths;
  for (const Entry& file : files) paths.emplace(file.root, file.name);
  std::erase_if(entries, [&](const Entry& entry) { return paths.contains({entry.root, entry.name}); });
  return entries;
}

void reuse_digests(Manifest& files, const Manifest& known) {
  for (Entry& file : files) {
    const auto candidate = std::ranges::lower_bound(known, file);
    if (candidate == known.end()) continue;
    Entry completed = file;
    completed.digest = candidate->digest;
    if (completed == *candidate) file = completed;
  }
}

void validate(const Manifest& files, const Roots& roots) {
  for (const Entry& entry : files) {
    const bool has_digest =
        entry.digest.size() == 64 && entry.digest.find_first_not_of("0123456789abcdef") == std::string::npos;
    const bool has_target = entry.link == "." || is_plain_name(entry.link);
    const bool has_place = entry.root < roots.size() && is_plain_name(entry.name);
    if (!has_place || !(entry.is_file() ? has_digest : has_target) || entry.mode > 0777)
      fail("the list of shared files has an invalid entry '{}'", entry.name);
  }
}

std::string id_of(const Manifest& files) {
  Digester digester;
  digester.add(pack(files));
  return digester.finish();
}

std::uint64_t size_of(const Manifest& files) {
  std::uint64_t size = 0;
  for (const Entry& file : files) size += file.size;
  return size;
}

std::string time_of(const Manifest& files) {
  std::time_t seconds = 0;
  for (const Entry& file : without_logs(files)) seconds = std::max(seconds, file.modified_ns / 1'000'000'000);
  std::tm local{};
  localtime_r(&seconds, &local);
  std::array<char, 32> text{};
  return {text.data(), std::strftime(text.data(), text.size(), "%F %T", &local)};
}

}  // namespace tacit::tcp
