// Decides whether a start would discard another machine's newest files. See docs/concepts/mirrors.md.
#pragma once

#include "backends/tcp/share/shared_paths.h"
#include "backends/tcp/share/transfer.h"

namespace tacit::tcp {

// Compares this machine's files and mirror with an offer of the first machine. Changes nothing. All arguments
// must outlive the object. All functions throw RuntimeError.
class ConflictFinder {
 public:
  ConflictFinder(const ShareSettings& settings, const Mirror& mirror, const Offer& offer,
                 std::stop_token stop);

  // Returns the mirror's latest checkpoint, if the first machine has neither that nor a successor.
  [[nodiscard]] std::optional<SharedCheckpoint> find_lost_checkpoint() const;
  // Returns a copy from an earlier first machine, if the present one lacks it and no checkpoint has replaced
  // it.
  [[nodiscard]] std::optional<ManifestEntry> find_lost_copy(const SharedPaths& paths) const;
  // Returns this machine's version of an outdated file, if it is newer than the first machine's. The files
  // that the script has written here in the last job with the same first machine do not count: each machine
  // may save its own copy, or write its own log.
  [[nodiscard]] std::optional<ManifestEntry> find_newer_file(const SharedPaths& paths,
                                                             const Manifest& outdated) const;
  // Returns the files that only this machine has, but that belong to checkpoints which the first machine does
  // not have: it has once had a file of that name, or it has no file in that directory.
  [[nodiscard]] Manifest find_abandoned_files() const;

 private:
  const ShareSettings& settings_;
  const Mirror& mirror_;
  const Offer& offer_;
  const std::stop_token stop_;
  const Ledger ledger_;
  const bool has_same_source_;  // as this machine's last start
};

// Returns whether this machine's shared paths have a checkpoint of its mirror, or a later save.
bool survives_in_paths(const SharedCheckpoint& checkpoint, Mirror& mirror, const Roots& roots,
                       const std::stop_token& stop);

// Returns the message for a checkpoint that the user has chosen to leave behind.
std::string describe_retirement(const SharedCheckpoint& checkpoint, const ShareSettings& settings);

}  // namespace tacit::tcp
