// Predicts the communication and memory cost of a method from its schedule, without allocating a model.
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "method/round_schedule.h"
#include "simulator/sim.h"

namespace tacit {

// The time that each node spends encoding and decoding for an operation.
struct CodecTimes {
  double before_send_s = 0, after_receive_s = 0;
  double per_neighbor_s = 0;  // after receiving, for each gossip message
};

// One predicted communication operation.
struct CommOp {
  enum class Kind : unsigned char {
    all_reduce,  // among consecutive ranks
    all_gather,  // among consecutive ranks
    gossip,      // between neighbors in the graph
  };
  Kind kind = Kind::all_reduce;
  double bytes = 0;              // of the vector, or of one message
  double scalar_bytes = 0;       // bytes of piggybacked scalars
  int members = 1;               // of an all-reduce or all-gather
  long round = 0;                // index of the graph
  double remaining_compute = 0;  // fraction of the step's computation that remains when it is sent
  bool is_delayed = false;       // completes in a later step
  bool after_previous = false;   // starts after the preceding operations have completed
  CodecTimes codec = {};
};

// The operations of one step, in order.
struct StepOps {
  std::vector<CommOp> gradients;  // sequential, before the update
  bool applies_delayed = false;   // the round in flight completes before the next ones start
  std::vector<CommOp> models;     // concurrent, after the update
  double passes_s = 0;            // over the weights, apart from the codecs' times
};

struct CommunicationPlanSettings {
  Horizon horizon;
  bool push_sum = false;                 // whether messages include a push-sum mass
  bool overlaps_gradients = false;       // whether gradients are sent during the backward pass
  const SimSettings* cluster = nullptr;  // without it, links and codecs are infinitely fast
};

// Cumulative times since the start of the run, averaged over nodes, for schedules that depend on them.
struct Clocks {
  double computed_s = 0, waited_s = 0;
};

class CommunicationPlan {
 public:
  // `method` and the cluster must outlive this object.
  CommunicationPlan(const MethodConfig& method, const Layout& layout,
                    const CommunicationPlanSettings& settings);

  // Returns the operations of a step, valid until the next call. Must be called once per step, in order,
  // after the step's computation.
  const StepOps& at(long step, const Clocks& clocks = {});
  // Returns the operations that remain at the end of a run.
  const StepOps& end();
  [[nodiscard]] ScheduleState& schedule() { return round_schedule_.state(); }

 private:
  void add_all_reduce(std::vector<CommOp>& operations, const CodecConfig& codec, const Layout& layout,
                      CommOp prototype) const;
  // Returns 0 unless the method runs its passes on a GPU.
  [[nodiscard]] double gpu_s_per_byte() const;
  [[nodiscard]] double seconds(const CodecCost& cost, double elements, double message_bytes) const;
  void set_codec_times(std::span<CommOp> passes, const CodecConfig& codec, double elements) const;
  void add_buckets(const CodecConfig& codec);
  void add_gradients(SyncAction due);
  void add_average(const StepRounds& rounds);
  void add_gossip(long step);
  void read_clocks(const Clocks& clocks, long step);
  [[nodiscard]] RoundTimes round_times() const;
  void update_schedule(long step);

  const MethodConfig& method_;
  const Layout layout_;
  const CommunicationPlanSettings settings_;
  const std::vector<Fragment> fragments_;
  std::optional<LinkStats> link_;
  const double model_bytes_, gradient_scalar_bytes_;
  RoundSchedule round_schedule_;
  bool last_round_averaged_ = false;
  long last_average_step_ = -1;
  Clocks last_average_clocks_;
  Clocks reported_;  // sent with that average: compute time per step, and wait time since the previous one
  RoundTimes last_times_, reported_times_;  // of that average, and of the one before it
  StepOps current_;
};

// The cost per node, averaged over nodes and over the first steps of a run. Excludes piggybacked scalars.
struct Footprint {
  std::vector<std::pair<std::string, std::size_t>> buffers;  // name, bytes
  std::size_t bytes = 0;                                     // of all buffers
  double messages_per_step = 0;
  double bytes_per_step = 0;
  double averaged_fraction = 0;  // fraction of the steps that end in a global model average
  long period = 0;               // steps between global averages at the start; 0: none
  // A schedule that adapts to the link chooses the messages. These and `period` are then its last choice.
  std::optional<MessagePlan> message;
  double message_bytes = 0;  // of the compressed model update; 0 if gradients are averaged
  double step_ratio = 1;     // to reach a loss, relative to synchronous training; see StepModel
};

struct Cluster {
  SimSettings backend;
  bool overlap_gradients = false;  // whether bucketed gradients overlap with the backward pass

  [[nodiscard]] Horizon horizon(long steps) const { return {.steps = steps, .nodes = backend.nodes}; }
};

// Computes the footprint by stepping through the schedule and the graph. A schedule that adapts to the link
// sees that of `cluster`, or else an infinitely fast one.
Footprint footprint(const MethodConfig& method, const Layout& layout, const Horizon& horizon,
                    const Cluster* cluster = nullptr);

}  // namespace tacit
