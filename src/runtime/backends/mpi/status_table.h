// Tracks the status of every rank and the reason for an abort. Ranks gossip their whole table continuously,
// so a lookup never needs to communicate.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "backends/mpi/processes.h"
#include "base/error.h"
#include "base/mutex.h"

namespace tacit::mpi {

// Thread-safe.
class StatusTable {
 public:
  explicit StatusTable(const Processes& processes);

  // Sets this rank's status. Ignored once the rank has ended.
  void publish(const Status& status);
  // Marks the job as aborted. Only the first reason is kept.
  void abort(const std::string& reason, ErrorKind kind = ErrorKind::peer_lost);

  // Throws RuntimeError if the job was aborted, a rank has exited, or a rank's heartbeat has timed out. Time
  // during which data moves does not count, because transfers delay heartbeats. Call repeatedly while
  // waiting.
  void check(double heartbeat_timeout_s);
  // Returns the last known status of the other ranks, one per line.
  [[nodiscard]] std::string describe_others() const;
  // Returns the total bytes that all ranks are known to have transferred.
  [[nodiscard]] double bytes_transferred() const;

  // Appends the table to `message`, with a new heartbeat and byte count for this rank. The receiver passes
  // the message to merge().
  void append_heartbeat(double bytes_transferred, std::vector<std::byte>& message);
  void merge(std::span<const std::byte> message);

 private:
  [[nodiscard]] std::string list_others() const TACIT_REQUIRES(mutex_);
  [[nodiscard]] double sum_bytes() const TACIT_REQUIRES(mutex_);

  const Processes& processes_;
  mutable Mutex mutex_;
  std::vector<Status> ranks_ TACIT_GUARDED_BY(mutex_);  // the entry with the higher heartbeat count is newer
  Status& local_ TACIT_GUARDED_BY(mutex_);
  std::string reason_ TACIT_GUARDED_BY(mutex_);
  ErrorKind kind_ TACIT_GUARDED_BY(mutex_) = ErrorKind::peer_lost;
  std::vector<long> heartbeats_ TACIT_GUARDED_BY(mutex_);  // per rank, at the last check
  std::vector<double> silent_s_ TACIT_GUARDED_BY(mutex_);  // time since the rank's last heartbeat or its exit
  double last_check_s_ TACIT_GUARDED_BY(mutex_) = 0;
  double last_bytes_ TACIT_GUARDED_BY(mutex_) = 0;
};

}  // namespace tacit::mpi
