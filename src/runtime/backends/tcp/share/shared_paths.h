// Changes the files that `--share` names. See docs/concepts/mirrors.md.
#pragma once

#include "backends/tcp/share/mirror.h"
#include "backends/tcp/share/transfer.h"

namespace tacit::tcp {

// The only code that writes to the shared paths. It follows one rule: *tacit never deletes or overwrites a
// file that it did not write.* No rename here can replace a file, and only `vacate` deletes one.
//
// Use an instance for one change. All functions throw RuntimeError or std::filesystem::filesystem_error.
class SharedPaths {
 public:
  // Gives files their objects in the mirror.
  using Fetch = std::function<void(const Manifest&)>;

  // `settings` and `mirror` must outlive this object.
  SharedPaths(const ShareSettings& settings, Mirror& mirror, Notify notify, std::stop_token stop = {});

  // Returns the entries that are missing here, or differ.
  [[nodiscard]] Manifest find_outdated(Manifest files) const;
  // Returns whether tacit has written what is at the entry's path.
  [[nodiscard]] bool is_own_copy(const ManifestEntry& entry) const;
  // Returns whether the mirror's latest checkpoint has replaced one of the ledger's copies.
  [[nodiscard]] bool is_superseded(const ManifestEntry& copy) const;

  // Writes the `outdated` entries of the first machine's offer. Clears away the `abandoned` files, and
  // tacit's copies of any that the first machine lacks.
  void install(const Offer& offer, const Manifest& outdated, Manifest abandoned, const Fetch& fetch);
  // Returns to a checkpoint of the mirror, and moves aside the parts of later ones.
  void restore(const SharedCheckpoint& checkpoint);
  // Returns the files that have been moved to an aside directory to their former places.
  void move_back(const std::filesystem::path& aside);

 private:
  // Writes the `outdated` entries, and vacates the `unwanted` ones. Moves no file before all replacements are
  // on the disk.
  void replace(Manifest outdated, const Manifest& unwanted, const Fetch& fetch);
  // Lets a root that is a link on the first machine lead to a private directory, instead of to a checkpoint
  // of this machine. Returns the entries that are outdated there.
  [[nodiscard]] Manifest redirect_links(const Manifest& files, const Manifest& outdated);
  void link_to_redirected(std::size_t root);
  // Writes an entry under a private name, and returns that.
  [[nodiscard]] std::filesystem::path stage(const ManifestEntry& entry);
  void remove_staged() const;
  // Frees the entry's path. Deletes only a superseded copy of tacit's own, and moves anything else aside.
  void vacate(const ManifestEntry& entry);
  // Notes the files that this change may move aside, before it moves the first.
  void plan_moves(const std::vector<std::filesystem::path>& paths);
  // Writes the ledger at the end of a change.
  void finish();
  // Prefers an aside directory in `top`, and otherwise the closest one to it on the file's own file system.
  void move_aside(const std::filesystem::path& path, const std::filesystem::path& top);
  // Returns false if the file cannot go there.
  bool try_move(const std::filesystem::path& path, const std::filesystem::path& aside);
  [[nodiscard]] std::filesystem::path create_aside(const std::filesystem::path& path,
                                                   const std::filesystem::path& top) const;

  const ShareSettings& settings_;
  Mirror& mirror_;
  const Notify notify_;
  const std::stop_token stop_;
  const std::optional<SharedCheckpoint> latest_;
  const std::set<std::string> latest_contents_;
  const std::int64_t latest_save_ns_;
  const std::string staging_prefix_;
  Ledger ledger_;
  Roots roots_;  // as redirected
  std::vector<std::int64_t> planned_times_ns_;
  std::vector<std::int64_t> neighbor_times_ns_;  // of the files beside those
  std::set<std::filesystem::path> used_asides_;  // whose command has been printed
};

}  // namespace tacit::tcp
