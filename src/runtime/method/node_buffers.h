// The model-sized buffers that a method needs. Nodes allocate from this list, and --dry-run prints it.
#pragma once

#include <algorithm>
#include <functional>
#include <string>
#include <vector>

#include "method/node_settings.h"

namespace tacit {

// The facts, other than the method, that determine which buffers a node needs.
struct BufferConfig {
  bool push_sum = false;  // the topology needs push-sum
  bool in_place = false;  // neighbors receive copies, so mixing may overwrite the sent buffer
  bool elastic = false;   // a membership change can abort an average, which must leave the model intact
  Buffer external_x{};    // the training script's own parameter memory, if rounds operate on it directly
};

struct NodeBuffers {
  Buffer x;
  Buffer gradient;            // thread scratch memory, unless gradients are exchanged
  Buffer mixed;               // blocking gossip: swapped with x, or the difference that CHOCO-SGD encodes
  Buffer debiased;            // push-sum: x / mass
  Buffer anchor;              // the last global average, or the model after the last outer step
  Buffer anchor_delta;        // the anchor's last move, for schedules that monitor drift
  std::vector<Buffer> inner;  // contiguous
  std::vector<Buffer> outer;
  std::vector<Buffer> snapshots;             // two, used alternately by delayed rounds
  Buffer received;                           // the result of a round that does not operate on x
  Buffer gradient_residual, model_residual;  // error feedback of biased codecs
  // CHOCO-SGD: this node's model as its neighbors know it, and the weighted average of the public copies of
  // this node and its neighbors.
  Buffer public_copy, neighbor_average;
  Buffer diffusion_correction;    // D2: the total displacement that mixing has caused
  Buffer previous_gradient;       // gradient tracking: the previous gradient
  Buffer tracker, mixed_tracker;  // gradient tracking: swapped like x and mixed

  // Returns one buffer that spans the inner optimizer's state.
  [[nodiscard]] Buffer all_inner() const;
};

// Determines how checkpoints and membership changes treat a buffer.
enum class BufferKind : unsigned char {
  model,  // the parameters, or derived from global averages
  inner_state,
  outer_state,
  residual,       // error feedback
  gossip_state,   // relative to this node's neighbors
  delayed_round,  // holds the data of a round in flight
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

  void rank_local_buffer(std::string_view name, std::span<float> values) override {
    buffer(name, values);
    std::ranges::fill(values, 0.0F);
  }
};

// Returns whether gradients are exchanged before the update, so that each node needs its own gradient buffer.
bool exchanges_gradients(const Method& method);

// Returns a view of `memory` as a buffer of `size` floats.
Buffer buffer_over(std::span<std::byte> memory, std::size_t size);

BufferConfig make_buffer_config(const NodeSettings& settings, const Engine& engine);

// Returns the names of a node's buffers, in memory order.
std::vector<std::string> buffer_names(const Method& method, BufferConfig config);

// Called for each buffer that a node needs, with its name in checkpoints.
using BufferVisitor = std::function<void(const std::string& name, BufferKind kind, Buffer& buffer)>;
void visit_buffers(const Method& method, BufferConfig config, NodeBuffers& buffers,
                   const BufferVisitor& visit);

// Saves or loads a host or device buffer.
void serialize_buffer(Archive& archive, const Ops& ops, const std::string& name, const Buffer& buffer,
                      bool rank_local = false);

// Copies `values`, obtained from `on_host`, back to `buffer` if that is in device memory.
inline void write_back(const Ops& ops, Vec values, Buffer buffer) {
  if (ops.host(buffer).empty()) ops.write(values, buffer);
}

// Allocates the buffers from the engine, except for parameters that the training script provides.
NodeBuffers allocate_buffers(const Method& method, BufferConfig config, std::size_t size, Engine& engine);

}  // namespace tacit
