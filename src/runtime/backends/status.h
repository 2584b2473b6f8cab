// The status that each process publishes, so that a timeout can report what the other ranks were doing.
#pragma once

#include <cstdint>
#include <string>

#include "backends/message.h"
#include "backends/position.h"

namespace tacit {

enum class ProcessActivity : unsigned char { starting, computing, waiting, finishing, ended };

// Trivially copyable, so that it can be placed in shared memory or sent as raw bytes.
struct Status {
  long heartbeat = 0;  // increases while the process is alive
  double since = 0;    // start of the activity, by the process's own clock
  double now = 0;      // time of this report
  ProcessActivity activity = ProcessActivity::starting;
  Channel channel{};
  int phase = 0;
  int peer = -1;  // rank being waited for, or -1
  long step = -1;
  double bytes = 0, expected = 0;  // received and expected size of the awaited data
  double bytes_transferred = 0;    // total bytes sent and received
  Position position = {};          // how far the training script has advanced; set only by the TCP backend
};

// The location of a process of the job.
struct Member {
  std::string host, address, interface;
  long pid = 0;
  std::uint64_t incarnation = 0;  // random; identifies the process, since containers often share a pid
};

// Returns, for example, "rank 3 (host b, pid 41): waiting 2.1 s for rank 1 at step 17 (gossip, phase 0, 512
// of 4096 bytes)". `age_s` is the time since the last heartbeat.
std::string describe(int rank, const Member& member, const Status& status, double age_s);
// Returns, for example, "rank 3 (host b, pid 41)".
std::string describe(int rank, const Member& member);

// An observer receives every status that this process publishes, on any thread. It must not block.
using StatusObserver = void (*)(int rank, const Status& status);
void set_status_observer(StatusObserver observer);
void notify_status_observer(int rank, const Status& status);

}  // namespace tacit
