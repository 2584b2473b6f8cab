// What a process is doing, for those who wait for it: it is read without asking it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "world/message.h"
#include "world/position.h"

namespace tacit {

enum class Doing : unsigned char { starting, computing, waiting, finishing, ended };
std::string_view name_of(Doing doing);

// Plain memory, so that it can lie in a page that processes share or travel as it is.
struct Status {
  long beat = 0;     // grows as long as the process lives
  double since = 0;  // when it began to do this, by its own clock
  double now = 0;    // when it said so
  Doing doing = Doing::starting;
  Channel channel{};
  int phase = 0;
  int peer = -1;  // whom it waits for; -1: nobody in particular
  long step = -1;
  double bytes = 0, expected = 0;  // of what it waits for
  double moved = 0;                // bytes, of anything, that have come and left so far
  Position position = {};          // of a training script; set by the TCP backend only
};

// Where a process of the job runs.
struct Member {
  std::string host, address, interface;
  long pid = 0;
  std::uint64_t incarnation = 0;  // random; identifies the process, since containers often share a pid
};

// "rank 3 (host b, pid 41): waits 2.1 s for rank 1 at step 17 (gossip, phase 0, 512 of 4096 bytes)"; `age_s`:
// how long nothing has been heard of it.
std::string describe(int rank, const Member& member, const Status& status, double age_s);
// "rank 3 (host b, pid 41)".
std::string describe(int rank, const Member& member);
// The members in columns under their names, a line each; without columns that nobody fills.
std::string table(const std::vector<Member>& members);

// What this process is doing, for a signal handler to write when somebody ends it from outside: what
// `last_words` tells from now on, and of which rank. From any thread; takes no lock and no memory.
void remember(int rank, const Status& status);
// Fills `out` with "rank 3 was waiting for 2.1 s for rank 1 at step 17 (gossip, phase 0)" and returns its
// length; nothing where nothing was remembered. May be called by a signal handler.
std::size_t last_words(std::span<char> out);

}  // namespace tacit
