// Which buffers a method needs: the node takes its memory from this list, and --dry-run prints it.
#pragma once

#include <algorithm>
#include <functional>
#include <string>
#include <vector>

#include "method/method.h"
#include "method/node_settings.h"
#include "world/engine.h"

namespace tacit {

// What decides on that beside the method.
struct Footing {
  bool mass = false;      // push-sum is at work
  bool in_place = false;  // neighbours have copies of what was sent, so that mixing may write over it
  bool regroups = false;  // an average may come to nothing, and must leave the model as it was
  Buffer x{};             // where a program has its parameters, if rounds work on them there
};

struct NodeBuffers {
  Buffer x;
  Buffer gradient;  // borrowed from the thread where no round parts it from the update
  Buffer mixed;     // of gossip without lag: changes places with x, or holds what is said of it
  Buffer debiased;  // x / mass, where mass travels
  Buffer anchor;    // the last global average, or the model after the last outer step
  Buffer heading;   // from the anchor before to this one, where a schedule watches the drift from it
  std::vector<Buffer> inner;  // one behind the other
  std::vector<Buffer> outer;
  std::vector<Buffer> snapshots;             // two, used in turn by rounds in flight
  Buffer arrived;                            // what a round in flight brings
  Buffer gradient_residual, model_residual;  // what biased codecs have left out so far
  // CHOCO-SGD: what the others know of this node, and the weighted sum of that over its neighbours and
  // itself.
  Buffer public_copy, neighbours_average;
  Buffer diffusion_correction;  // d2: by what mixing has moved this node so far
  Buffer previous;              // tracking: the last gradient
  Buffer tracker, tracked;      // the tracked gradient; changes places like x and mixed

  // The optimizer's buffers as one.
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
class Shared final : public Archive {
 public:
  explicit Shared(Archive& all) : all_(all) {}

  bool loading() const override { return all_.loading(); }
  bool holds(std::string_view name, std::size_t count) const override { return all_.holds(name, count); }
  void scalar(std::string_view name, double& value) override { all_.scalar(name, value); }
  void scalar(std::string_view name, std::int64_t& value) override { all_.scalar(name, value); }
  void buffer(std::string_view name, std::span<float> values) override { all_.buffer(name, values); }
  void rank_local_buffer(std::string_view name, std::span<float> values) override {
    all_.buffer(name, values);
    std::ranges::fill(values, 0.0F);
  }
  using Archive::scalar;

 private:
  Archive& all_;
};

// True if gradients travel between the batch and the update, so that each node needs a buffer of its own for
// them.
bool exchanges_gradients(const Method& method);

// Memory as a buffer of that many numbers.
Buffer buffer_over(std::span<std::byte> memory, std::size_t size);

Footing footing_of(const NodeSettings& settings, const Engine& engine);

// Names of the buffers that a node owns, in the order in which they lie.
std::vector<std::string> buffer_names(const Method& method, Footing footing);

// Calls `visit` for each of them.
using BufferVisitor = std::function<void(const std::string& name, BufferKind kind, Buffer& buffer)>;
void visit_buffers(const Method& method, Footing footing, NodeBuffers& buffers, const BufferVisitor& visit);

// Keeps what a buffer holds, or brings it back.
void carry(Archive& archive, const Ops& ops, const std::string& name, const Buffer& buffer,
           bool rank_local = false);

// Copies `values`, obtained from `on_host`, back to `buffer` if that is in device memory.
inline void write_back(const Ops& ops, Vec values, Buffer buffer) {
  if (ops.host(buffer).empty()) ops.write(values, buffer);
}

// Takes the memory of these buffers from the engine, but for those that are there already.
NodeBuffers take_buffers(const Method& method, Footing footing, std::size_t size, Engine& engine);

}  // namespace tacit
