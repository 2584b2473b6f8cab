// The first machine's part in `--share`. See docs/concepts/mirrors.md.
#pragma once

#include <atomic>
#include <list>
#include <thread>

#include "backends/tcp/share/job_period.h"
#include "backends/tcp/share/mirror.h"
#include "backends/tcp/share/transfer.h"
#include "base/mutex.h"

namespace tacit::tcp {

// Copies each complete checkpoint into this machine's mirror, and serves the other machines. Thread-safe.
class ShareServer {
 public:
  ShareServer(ShareSettings settings, ShareCallbacks callbacks);

  // Serves a machine on a blocking socket, which it takes over.
  void serve(std::uint64_t machine, int socket);
  // Notes that rank 0 is in a step, and that a save changes at least this many bytes. Returns true once after
  // each save, unless the files have changed again.
  bool on_step(std::uint64_t min_save_bytes);
  // Notes that the script has finished, so that its last save is complete, although no step has followed it.
  void on_finished();
  // Returns whether a machine has mirrored a checkpoint, or has connected before there was one.
  [[nodiscard]] bool is_prepared(std::uint64_t machine) const;
  // Returns whether a machine is downloading.
  [[nodiscard]] bool is_sending() const;
  // Returns the time of the mirror's latest checkpoint, if any, once a start has begun.
  [[nodiscard]] std::string checkpoint() const;

 private:
  // Its fields are guarded by `mutex_`.
  struct Downloader {
    std::uint64_t machine = 0;
    std::shared_ptr<const Offer> offered;  // until the next request for one
    bool is_prepared = false;
    bool is_done = false;
    std::jthread thread;
  };

  void watch(const std::stop_token& stop);
  [[nodiscard]] bool is_known(const Manifest& files) const;
  [[nodiscard]] Manifest listed() const;
  [[nodiscard]] bool is_unverified(const ManifestEntry& file) const;
  // Returns whether the shared paths still have exactly these files, not counting logs.
  [[nodiscard]] bool is_unchanged(Manifest files) const;
  void take_snapshot(const Manifest& complete, const std::stop_token& stop);
  void import_files(Mirror& mirror, Manifest& files);
  void answer(Downloader& client, const ShareConnection& connection, const std::stop_token& stop);
  // Returns null if the shared paths have lost the mirror's latest checkpoint.
  [[nodiscard]] std::shared_ptr<const Offer> list_current_files(const std::stop_token& stop);
  // `owner` has the paths whose mirror holds the checkpoint.
  void report_missing(const SharedCheckpoint& checkpoint, const ShareSettings& owner) const;
  // Returns the files that the machines are downloading.
  [[nodiscard]] Manifest offered_files() const;

  const ShareSettings settings_;
  const ShareCallbacks callbacks_;
  std::atomic<long> steps_ = 0;
  std::atomic<std::uint64_t> min_save_bytes_ = 0;
  std::atomic<bool> has_just_saved_ = false;
  std::atomic<bool> is_chosen_ = false;  // see Offer; until the first step
  Manifest imported_;  // by `watcher_` for its latest snapshot, even if that has become invalid

  Mutex listing_mutex_;  // so that the current files are read once for all machines
  std::optional<JobPeriod> period_ TACIT_GUARDED_BY(listing_mutex_);

  mutable Mutex mutex_;
  Manifest listed_ TACIT_GUARDED_BY(mutex_);  // at the last start
  Manifest known_ TACIT_GUARDED_BY(mutex_);   // needs no snapshot; without logs
  Manifest unverified_ TACIT_GUARDED_BY(
      mutex_);  // at the last start, the files that the mirror lacked; a failure may have torn them
  std::shared_ptr<const Offer> latest_ TACIT_GUARDED_BY(mutex_);  // of this job
  double latest_complete_s_ TACIT_GUARDED_BY(mutex_) = 0;
  std::string latest_id_ TACIT_GUARDED_BY(mutex_);
  std::string latest_time_ TACIT_GUARDED_BY(mutex_);
  std::list<Downloader> clients_ TACIT_GUARDED_BY(mutex_);
  std::jthread watcher_;
};

}  // namespace tacit::tcp
