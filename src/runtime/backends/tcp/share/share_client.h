// Another machine's part in `--share`. See docs/concepts/mirrors.md.
#pragma once

#include <mutex>
#include <thread>

#include "backends/tcp/share/conflict.h"
#include "backends/tcp/share/job_period.h"

namespace tacit::tcp {

// Downloads each of the first machine's checkpoints into this machine's mirror. Call it from one thread.
class ShareClient {
 public:
  struct State {
    bool is_starting = false;  // the files for a start have yet to arrive
    std::string error;         // for which they never will
    std::string checkpoint;  // the time of the latest one in the mirror, once that is known to be this job's
  };

  // `connect` runs on another thread, and returns a blocking socket to the ShareServer.
  ShareClient(ShareSettings settings, std::function<int()> connect, ShareCallbacks callbacks);

  // Begins to give the shared paths the first machine's current files.
  void begin_start();
  // Notes that this machine's script has exited.
  void end_start();
  // Stops all copies.
  void stop() { worker_ = {}; }
  [[nodiscard]] State state() const;

 private:
  void run(const std::stop_token& stop);
  // These return false after a conflict.
  bool copy_current_files(const ShareConnection& server, const std::stop_token& stop);
  bool mirror_checkpoint(const ShareConnection& server, const std::stop_token& stop);
  // Returns whether a process is writing a file, which may be the launcher's own log. `earlier` is a scan.
  [[nodiscard]] bool is_being_written(const Entry& file, const Manifest& earlier) const;
  // Returns the message for a conflict, if there is one.
  [[nodiscard]] std::optional<std::string> find_conflict(const ConflictFinder& finder,
                                                         const SharedPaths& paths, const Manifest& outdated,
                                                         const std::stop_token& stop) const;
  // Returns the files that this machine had when a checkpoint was complete, but the first machine had not.
  [[nodiscard]] Manifest find_local_files(const Offer& offer) const;
  [[nodiscard]] Offer request(const ShareConnection& server, const ShareRequest& request) const;
  // Shows the progress if there is a `label`.
  static void download(const ShareConnection& server, Mirror& mirror, const Manifest& files,
                       const std::string& label);

  const ShareSettings settings_;
  const std::function<int()> connect_;
  const ShareCallbacks callbacks_;
  // Accessed by `worker_`.
  std::string mirrored_id_;
  bool has_started_ = false;

  mutable std::mutex mutex_;
  State state_;
  std::optional<JobPeriod> period_;
  std::jthread worker_;
};

}  // namespace tacit::tcp
