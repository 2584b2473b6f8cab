// What every rank of a job is doing, and why the job ends. Ranks tell each other all that they know, all the
// time, so that nobody needs to be asked.
#pragma once

#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "base/error.h"
#include "world/mpi/processes.h"

namespace tacit::mpi {

// Every method may be called from any thread.
class StatusTable {
 public:
  explicit StatusTable(const Processes& processes);

  // What this rank does; nothing more once it has ended.
  void publish(const Status& status);
  // The job ends; the first reason counts.
  void abort(const std::string& reason, ErrorKind kind = ErrorKind::peer_lost);

  // Throws Error where the job ends, where a rank has ended, and where one has shown no sign of life for so
  // long while no bytes moved, which hold up news. To be called again and again by who waits for others.
  void check(double silence_s);
  // What each other rank was last known to do, a line each.
  [[nodiscard]] std::string others() const;
  // Bytes that all ranks are known to have moved.
  [[nodiscard]] double moved() const;

  // Adds to `news` what is known, and that this process lives and has moved so many bytes; another rank will
  // `hear` it.
  void tell(double moved, std::vector<std::byte>& news);
  void hear(std::span<const std::byte> news);

 private:
  const Processes& processes_;
  mutable std::recursive_mutex mutex_;
  std::vector<Status> ranks_;  // the one with more beats is the newer one
  Status& mine_;
  std::string reason_;
  ErrorKind kind_ = ErrorKind::peer_lost;
  std::vector<long> beats_;       // of each rank, when last looked at
  std::vector<double> silent_s_;  // for how long they have been the same, or the rank has ended
  double looked_s_ = 0, moved_before_ = 0;
};

}  // namespace tacit::mpi
