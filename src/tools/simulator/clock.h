// Cost model of the simulated network. Each node has one full-duplex link on which messages queue.
#pragma once

#include <optional>
#include <span>
#include <vector>

#include "backends/engine.h"

namespace tacit {

// The measured time for which a message of a given size occupies a link.
struct TransferTime {
  double bytes = 0, busy_s = 0;
};

struct LinkModel {
  double latency_s = 0;
  double s_per_byte = 0;
  // Sorted by size and interpolated linearly. If empty, a message takes bytes * s_per_byte.
  std::vector<TransferTime> transfer_times = {};

  [[nodiscard]] double busy_s(double bytes) const;
};

// All-reduce algorithms. Except with `tree`, each node sends and receives 2 (n-1)/n of the vector.
enum class AllReduceAlgorithm : unsigned char {
  direct,   // 2 rounds, each all-to-all
  ring,     // 2 (n-1) rounds
  halving,  // 2 log2 n rounds; nodes beyond a power of two send the full vector first and receive it last
  tree,     // 2 ceil(log2 n) rounds, each with the full vector
};

struct NetworkModel {
  LinkModel inter_host;  // between nodes on different hosts
  LinkModel intra_host;  // between nodes on the same host
  int nodes_per_host = 1;
  std::optional<LinkModel> all_reduce_link;  // inter-host link as measured by all-reduces, if available
  AllReduceAlgorithm all_reduce = AllReduceAlgorithm::direct;

  [[nodiscard]] const LinkModel& link(int a, int b) const {
    return a / nodes_per_host == b / nodes_per_host ? intra_host : inter_host;
  }
  [[nodiscard]] const LinkModel& link(const Group& group) const {
    return link(group.first, group.member(group.count - 1));
  }
  // Returns the duration of an all-reduce of `bytes` bytes after all members have arrived.
  [[nodiscard]] double all_reduce_s(const Group& group, double bytes) const;
};

// An incoming message. It occupies the link for `busy_s`, and its last byte arrives no earlier than `last_s`.
struct Arrival {
  double last_s = 0;
  double busy_s = 0;

  [[nodiscard]] double first_s() const { return last_s - busy_s; }
};

// The simulated time of one node.
struct NodeClock {
  double now_s = 0;
  double sends_until_s = 0;
  double receives_until_s = 0;

  // Queues a message that takes `busy_s` on the outgoing link. Returns the send time of its last byte.
  double send(double busy_s);
  // Receives the messages one at a time, in the order in which they start to arrive. Sorts `arrivals`.
  void receive(std::span<Arrival> arrivals);
};

}  // namespace tacit
