// The measurements of `tacit-bench net`, their JSON form, and an equivalent simulated network.
#pragma once

#include <filesystem>
#include <limits>
#include <nlohmann/json_fwd.hpp>
#include <string>
#include <vector>

#include "simulator/clock.h"

namespace tacit {

// Point-to-point cost, measured while the other nodes are idle.
struct EdgeCost {
  int from = 0, to = 0;
  double latency_s = 0;  // half the round-trip time of 4 bytes
  double bytes_per_s = 0;
};

struct SizeCost {
  std::size_t bytes = 0;  // vector size
  double time_s = 0;      // until the last node finishes
  int iterations = 0;
  // Returns bytes per second, or NaN if the time is zero.
  [[nodiscard]] double speed() const {
    return time_s > 0 ? static_cast<double>(bytes) / time_s : std::numeric_limits<double>::quiet_NaN();
  }
};

// The model time = alpha + beta * bytes, fitted to minimize the relative error.
struct LinearCost {
  double alpha_s = 0, beta_s_per_byte = 0;
};
LinearCost fit(const std::vector<SizeCost>& sizes);

// Cost of an all-reduce, or of a gossip round including the mixing.
struct OperationCost {
  std::string name;
  // busbw = algbw * bus_factor, as in nccl-tests. It is 2 (n - 1) / n for all-reduce, and the number of
  // messages sent by the busiest node for gossip.
  double bus_factor = 0;
  std::vector<SizeCost> sizes;
  std::string skip_reason = {};  // why larger sizes were skipped
  [[nodiscard]] LinearCost line() const { return fit(sizes); }
};

struct NetworkProfile {
  std::vector<std::string> hosts;  // by rank
  std::vector<EdgeCost> edges;     // all ordered pairs
  std::vector<OperationCost> operations;
  std::vector<std::string> notes;  // skipped topologies, with the reason
  double elapsed_s = 0;
};

// The backend is given as a spec string.
nlohmann::ordered_json json_of(const NetworkProfile& profile, const std::string& backend);
// Throws RuntimeError naming the missing or invalid field. Does not read the notes or the elapsed time.
NetworkProfile read_network_profile(const std::filesystem::path& file);

// Requires at least two nodes. Models links within hosts separately if all hosts have the same number of
// consecutive ranks.
NetworkModel to_network_model(const NetworkProfile& profile);

}  // namespace tacit
