// Benchmarks a backend's network: every edge, all-reduce, and one gossip round of each topology.
#pragma once

#include <limits>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/topology/topology.h"
#include "backends/backend.h"

namespace tacit {

struct NetworkBenchmarkSettings {
  // vector sizes in bytes, growing by a factor of 4
  std::size_t min_bytes = 4, max_bytes = std::size_t{1} << 28;
  int iterations = 10;                  // measurements per size; the median is reported
  double seconds = 1;                   // time budget per size; slower sizes are skipped
  std::vector<std::string> topologies;  // spec strings; empty means all that have no required parameter
  bool edges = true;                    // if false, measure only collective operations
};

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

// Runs the benchmark. All processes must call this; only the process that hosts rank 0 gets the results.
NetworkProfile benchmark_network(Backend& backend, const NetworkBenchmarkSettings& settings);

// The send buffer and the mixing output, which are swapped after every round.
struct BufferPair {
  Buffer x, mixed;
};

// An operation that all nodes repeat so that it can be timed.
class Rounds {
 public:
  virtual ~Rounds() = default;
  // Returns the number of phases per round.
  [[nodiscard]] virtual int phases() const { return 2; }
  // Runs one phase. `step` identifies the round and increases by at least `steps_per_round` between rounds.
  virtual void run_phase(int phase, long step, std::size_t size) = 0;
  // Called after all nodes have finished the last round.
  virtual void finish() {}
};
inline constexpr long steps_per_round = 2;

// Returns rounds that all-reduce `size` elements.
std::unique_ptr<Rounds> average_rounds(Engine& engine, const BufferPair& buffers);
// Returns rounds that exchange and mix `size` elements. `graph` must outlive the result.
std::unique_ptr<Rounds> gossip_rounds(Engine& engine, const BufferPair& buffers, const Graph& graph);

}  // namespace tacit
