// The first machine's part in `--share`. See docs/concepts/mirrors.md.
#pragma once

#include <atomic>
#include <list>
#include <mutex>
#include <thread>

#include "backends/tcp/share/mirror.h"
#include "backends/tcp/share/transfer.h"

namespace tacit::tcp {

// Copies each complete checkpoint into this machine's mirror, and serves the other machines. Thread-safe.
class ShareServer {
 public:
  // `notify` receives messages for the user, on any thread.
  ShareServer(const std::vector<std::string>& paths, std::function<void(const std::string&)> notify);

  // Serves a machine on a blocking socket, which it takes over.
  void serve(int socket);
  // Notes that rank 0 is in a step. Returns true once after each save, if all machines have a mirror, which
  // may be that of an earlier one.
  bool on_step();
  // Returns whether a machine is downloading.
  [[nodiscard]] bool is_sending() const;
  // Returns the time of this job's latest checkpoint, if any.
  [[nodiscard]] std::string checkpoint() const;

 private:
  // Its fields are guarded by `mutex_`.
  struct Client {
    std::shared_ptr<const Manifest> offered;  // until the next request for an Offer
    bool has_mirror = false;
    bool is_done = false;
    std::jthread thread;
  };

  void watch(const std::stop_token& stop);
  bool take_snapshot(const Manifest& complete, const std::stop_token& stop);
  void answer(Client& client, const ShareConnection& connection, const std::stop_token& stop);
  [[nodiscard]] std::shared_ptr<const Manifest> list_current_files(const std::stop_token& stop);
  // Returns the files that the machines are downloading.
  [[nodiscard]] Manifest offered_files() const;

  const Roots roots_;
  const std::filesystem::path directory_;
  const std::function<void(const std::string&)> notify_;
  std::atomic<long> steps_ = 0;
  std::atomic<bool> has_just_saved_ = false;

  std::mutex listing_mutex_;  // so that the current files are read once for all machines
  Manifest listed_;

  mutable std::mutex mutex_;
  std::shared_ptr<const Manifest> latest_;  // of this job
  std::string latest_id_, latest_time_;
  std::list<Client> clients_;
  std::jthread watcher_;
};

}  // namespace tacit::tcp
