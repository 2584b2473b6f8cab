// The engine of an MPI rank. Ranks on the same host read and average each other's buffers in shared memory.
// All other traffic uses the transport.
#pragma once

#include <array>
#include <atomic>
#include <functional>
#include <optional>
#include <vector>

#include "world/mpi/job.h"
#include "world/process_engine.h"

namespace tacit::mpi {

// The location of a buffer in its rank's shared windows, valid in every process on the host.
struct Place {
  std::size_t window = 0, offset = 0;  // in bytes
  std::size_t size = 0;                // in elements
};

// The data that a rank has posted for one round of a channel. Initially all zero.
struct alignas(64) Posted {
  static constexpr std::size_t most_scalars = 512, most_numbers = 256;

  std::atomic<long> round;  // step + 1
  Place buffer;
  double weight;
  double posted_s;  // by the sender's clock
  std::size_t scalars;
  alignas(64) std::atomic<long> averaged;  // all-reduce: step + 1 once this rank's slice is reduced
  alignas(64) std::atomic<int> readers;    // receivers that have not released it
  alignas(64) std::array<double, most_scalars> scalar;
  std::array<float, most_numbers> numbers;  // all-reduce: copy of a short buffer
};

class MpiEngine final : public ProcessEngine {
 public:
  // Construction and destruction are collective.
  MpiEngine(Job& job, const Seat& seat);

  std::span<std::byte> memory(std::size_t bytes) override;
  bool sends_copies() const override { return false; }
  Request exchange(const Exchange& exchange) override;
  Request mean(const Mean& mean) override;

 private:
  enum class Kind : unsigned char { exchange, mean, mean_in_place };
  // Per-round state in addition to that of ProcessEngine.
  struct Local {
    Kind kind{};
    Channel channel{};
    long step = 0;
    std::vector<int> from, to_away, from_away;  // exchange peers; remote ones use the transport
    std::vector<Posted*> heard;                 // slots posted by ranks on this host
    std::vector<Message> messages;
    Mean mean{};
    double last_came_s = 0;
  };

  std::span<const Message> wait(int id) override;
  double last_came_s(int id) const override;
  void release(int id) override;
  void wait_sent(int id) override;

  [[nodiscard]] Posted& posted(int rank, int id) const;
  [[nodiscard]] std::optional<Place> find(Buffer buffer) const;
  [[nodiscard]] Buffer buffer_of(int rank, const Posted& posted) const;
  Local& begin(int id, Kind kind, Channel channel, long step);
  std::span<const Message> collect(int id);
  [[nodiscard]] bool in_place(const Mean& mean, bool is_shared) const;
  void gather(Local& round);
  void average(Local& round, Posted& mine);

  // Waits until `peer` has completed the phase. A peer of -1 stands for all other ranks.
  template <class Over>
  void await(const Local& round, int peer, int phase, const Over& over);
  void await_long(const Local& round, int peer, int phase, const std::function<bool()>& over);
  Posted& await_posted(const Local& round, int peer);

  Job& job_;
  const Processes& processes_;
  const std::unique_ptr<Window> posted_;
  std::vector<std::unique_ptr<Window>> windows_;
  std::array<Local, RoundIds::count> locals_;
  Average average_;
};

}  // namespace tacit::mpi
