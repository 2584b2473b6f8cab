// The model-sized buffers that a method needs. Nodes allocate from this list, and --dry-run prints it.
#pragma once

#include <algorithm>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "method/node_settings.h"

namespace tacit {

// The facts, other than the method, that determine which buffers a node needs.
struct BufferConfig {
  bool push_sum = false;    // the topology needs push-sum
  bool in_place = false;    // neighbors receive copies, so mixing may overwrite the sent buffer
  bool elastic = false;     // a membership change can abort an average, which must leave the model intact
  bool in_storage = false;  // the parameters are only in a training script's tensors; see Parameters
  bool keeps_reference = false;    // see NodeBuffers::reference
  bool owns_memory = false;        // the buffers need not come from the engine, so they can outlive it
  bool state_in_storage = false;   // the storage holds the shared model, the residual and the drift
  bool storage_transfers = false;  // the storage averages and mixes its tensors, so there are no buffers
};

struct NodeBuffers {
  Buffer x;                   // the parameters, unless they are `in_storage`
  Buffer gradient;            // thread scratch memory, unless gradients are exchanged
  Buffer mixed;               // blocking gossip: swapped with x, or the difference that CHOCO-SGD encodes
  Buffer debiased;            // push-sum: x / mass
  Buffer shared_model;        // the last global average, or the model after the last outer step
  Buffer shared_model_delta;  // the shared model's last move, for schedules that monitor drift
  std::vector<Buffer> inner;  // contiguous
  std::vector<Buffer> outer;
  // The sent model of a delayed round, and the result of a round that does not operate on x. Without gossip,
  // they have the size of a fragment. Gossip alternates between two snapshots.
  std::vector<Buffer> snapshots;
  Buffer received;
  // The float32 model that a round last stored in a training script. Updates are measured from it, or else
  // from `shared_model`. It also holds the bits that 16-bit parameters lack. It may be the same buffer as
  // `received`.
  Buffer reference;
  Buffer gradient_residual, model_residual;  // error feedback of biased codecs
  Buffer drift;                              // lookahead: one bfloat16 per parameter; see tacit_pass
  // CHOCO-SGD: this node's model as its neighbors know it, and the weighted average of the public copies of
  // this node and its neighbors.
  Buffer public_copy, neighbor_average;
  Buffer diffusion_correction;    // D2: the total displacement that mixing has caused
  Buffer previous_gradient;       // gradient tracking: the previous gradient
  Buffer tracker, mixed_tracker;  // gradient tracking: swapped like x and mixed

  std::vector<std::shared_ptr<std::byte>> memory;  // that does not belong to the engine

  // Returns a buffer of zeros whose memory is added to `memory`.
  Buffer allocate_owned(std::size_t size);
  // Returns one buffer that spans the inner optimizer's state.
  [[nodiscard]] Buffer all_inner() const;
};

// Buffers by name, which outlive their node and its engine.
struct DetachedBuffer {
  Buffer buffer;
  std::shared_ptr<std::byte> memory;
};
DetachedBuffer allocate_detached(std::size_t size);
using DetachedBuffers = std::map<std::string, DetachedBuffer>;

// Determines how checkpoints and membership changes treat a buffer.
enum class BufferKind : unsigned char {
  model,  // the parameters, or derived from global averages
  inner_state,
  outer_state,
  residual,       // error feedback
  drift,          // of the parameters from the shared model, while a lookahead round is in flight
  gossip_state,   // relative to this node's neighbors
  delayed_round,  // holds the model that a round in flight has sent
  result,         // of a round; DelayedRound saves it if necessary
  scratch,        // not needed between steps
};

// Returns whether a buffer is meaningless to other ranks.
inline bool is_rank_local(BufferKind kind) {
  return kind == BufferKind::residual || kind == BufferKind::gossip_state;
}

// An archive that loads another rank's state and zeroes the rank-local buffers.
class ForeignRankArchive final : public PrefixedArchive {
 public:
  explicit ForeignRankArchive(Archive& archive) : PrefixedArchive(archive, "") {}

  void vector(std::string_view name, const StateVector& values) override {
    const auto write_zeros = [&](std::size_t first, Vec piece) {
      std::ranges::fill(piece, 0.0F);
      values.transfer(first, piece);
    };
    PrefixedArchive::vector(name, values.is_rank_local ? StateVector{values.size, write_zeros} : values);
  }
};

// Returns a view of `memory` as a buffer of `size` floats.
Buffer buffer_over(std::span<std::byte> memory, std::size_t size);

BufferConfig make_buffer_config(const NodeSettings& settings, const Engine& engine);

// Returns the names and sizes of a node's buffers, in memory order.
std::vector<std::pair<std::string, std::size_t>> buffer_sizes(const MethodConfig& method, BufferConfig config,
                                                              const Layout& layout);

// Called for each buffer that a node needs, with its name in checkpoints.
using BufferVisitor = std::function<void(const std::string& name, BufferKind kind, Buffer& buffer)>;
void visit_buffers(const MethodConfig& method, BufferConfig config, NodeBuffers& buffers,
                   const BufferVisitor& visit);

NodeBuffers allocate_buffers(const MethodConfig& method, BufferConfig config, const Layout& layout,
                             Engine& engine);

}  // namespace tacit
