// Another machine's part in `--share`. See docs/concepts/mirrors.md.
#pragma once

#include <mutex>
#include <thread>

#include "backends/tcp/share/mirror.h"
#include "backends/tcp/share/transfer.h"

namespace tacit::tcp {

// Downloads each of the first machine's checkpoints into this machine's mirror. Call it from one thread.
class ShareClient {
 public:
  struct State {
    bool is_starting = false;  // the files for a start have yet to arrive
    std::string error;         // for which they never will
    std::string checkpoint;    // the time of this job's latest one in the mirror, if any
  };

  // The callbacks run on another thread. `connect` returns a blocking socket to the ShareServer, and `notify`
  // receives messages for the user.
  ShareClient(const std::vector<std::string>& paths, std::function<int()> connect,
              std::function<void(const std::string&)> notify);

  // Begins to give the shared paths the first machine's current files.
  void begin_start();
  [[nodiscard]] State state() const;

 private:
  void run(const std::stop_token& stop);
  void copy_current_files(const ShareConnection& server, const std::stop_token& stop);
  void warn_of_earlier_checkpoint(const std::stop_token& stop) const;
  void follow_checkpoints(const ShareConnection& server, const std::stop_token& stop);
  [[nodiscard]] Offer request(const ShareConnection& server, const ShareRequest& request) const;
  // Shows the progress if there is a `label`.
  static void download(const ShareConnection& server, Mirror& mirror, const Manifest& files,
                       const std::string& label);

  const std::string names_;
  const Roots roots_;
  const std::filesystem::path directory_;
  const std::function<int()> connect_;
  const std::function<void(const std::string&)> notify_;
  // Accessed by `worker_`.
  std::string mirrored_id_;
  std::uint64_t mirrored_saves_ = 0;
  bool has_started_ = false;

  mutable std::mutex mutex_;
  State state_;
  std::jthread worker_;
};

}  // namespace tacit::tcp
