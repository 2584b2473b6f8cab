// A tacit_network over the channels of a job.
#pragma once

#include <span>
#include <vector>

#include "backends/tcp/tcp.h"
#include "tacit/device.h"

namespace tacit {

class SocketNetwork {
 public:
  // Opens a channel to each of the job's `ranks`, which must include `own_rank`, without waiting for them.
  SocketNetwork(tcp::Job& job, int own_rank, std::span<const int> ranks, const std::string& name);
  ~SocketNetwork();
  SocketNetwork(const SocketNetwork&) = delete;
  SocketNetwork& operator=(const SocketNetwork&) = delete;

  // Returns callbacks that refer to this object.
  [[nodiscard]] tacit_network callbacks();
  // Makes all pending and future transfers fail.
  void shut_down();

 private:
  std::vector<int> sockets_;  // by index in `ranks`; -1 for this rank
};

}  // namespace tacit
