#include "method/node_buffers.h"

#include "base/error.h"

namespace tacit {
namespace {

// Buffers start on cache lines and are an odd number of lines apart, which avoids cache conflicts in loops
// over several buffers.
std::size_t stride_of(std::size_t size) {
  constexpr std::size_t line = 64 / sizeof(float);
  const std::size_t lines = (size + line - 1) / line;
  return (lines | 1) * line;
}

// Returns whether gossip mixes into a second buffer and swaps it with x.
bool swaps_buffers(const Method& method, Footing footing) {
  if (!method.gossips() || method.recipe.lag > 0 || method.gossip_mode() != GossipMode::exact) return false;
  return !footing.in_place || method.correct != Correct::none || method.outer_on == OuterOn::gossip;
}

}  // namespace

void visit_buffers(const Method& method, Footing footing, NodeBuffers& buffers, const BufferVisitor& visit) {
  const bool anchored =
      method.outer->anchored() || method.schedule->wants_spread() || method.averages_differences();
  const Recipe& recipe = method.recipe;
  using enum BufferKind;
  const auto visit_each = [&](const char* name, BufferKind kind, std::vector<Buffer>& list, int count) {
    list.resize(static_cast<std::size_t>(count));
    for (std::size_t k = 0; k < list.size(); ++k) visit(fmt::format("{}.{}", name, k), kind, list[k]);
  };
  visit("parameters", model, buffers.x);
  if (exchanges_gradients(method)) visit("gradient", scratch, buffers.gradient);
  const bool is_choco = method.gossips() && method.gossip_mode() == GossipMode::choco;
  if ((is_choco && recipe.lag == 0) || swaps_buffers(method, footing)) visit("mixed", scratch, buffers.mixed);
  if (footing.mass) visit("debiased", scratch, buffers.debiased);
  if (anchored) visit("anchor", model, buffers.anchor);
  if (method.schedule->watches_drift()) visit("anchor_delta", model, buffers.heading);
  visit_each("inner", inner_state, buffers.inner, method.inner->buffers());
  visit_each("outer", outer_state, buffers.outer, method.outer->buffers());
  visit_each("snapshot", delayed_round, buffers.snapshots, recipe.lag > 0 ? 2 : 0);
  if (recipe.lag > 0 || recipe.merge > 0) {
    visit("received", delayed_round, buffers.arrived);
  } else if (footing.regroups && method.schedule->averages()) {
    visit("averaged", scratch, buffers.arrived);
  }
  if (method.gradients->biased()) visit("residual.gradient", residual, buffers.gradient_residual);
  if (method.global_codec->biased()) visit("residual.model", residual, buffers.model_residual);
  if (is_choco) {
    visit("choco.public_copy", gossip_state, buffers.public_copy);
    visit("choco.neighbor_average", gossip_state, buffers.neighbours_average);
  }
  if (method.correct == Correct::d2) visit("d2.correction", gossip_state, buffers.diffusion_correction);
  if (method.correct == Correct::tracking) {
    visit("previous_gradient", gossip_state, buffers.previous);
    visit("tracker", gossip_state, buffers.tracker);
    visit("mixed_tracker", scratch, buffers.tracked);
  }
}

Buffer buffer_over(std::span<std::byte> memory, std::size_t size) {
  assert(memory.size() >= size * sizeof(float));
  return {reinterpret_cast<float*>(memory.data()), size};
}

Buffer NodeBuffers::all_inner() const {
  if (inner.empty()) return {};
  const float* end = inner.back().at + inner.back().size;
  return {inner.front().at, static_cast<std::size_t>(end - inner.front().at)};
}

Footing footing_of(const NodeSettings& settings, const Engine& engine) {
  Footing footing{settings.graph.stochasticity() == Stochasticity::columns,
                  settings.storage != nullptr && engine.sends_copies(), engine.may_regroup()};
  // The script's memory cannot serve as x if x is swapped, or under push-sum, where the script sees x / mass.
  if (settings.storage != nullptr && !footing.mass && !swaps_buffers(settings.method, footing))
    footing.x = settings.storage->place(settings.layout.size());
  return footing;
}

bool exchanges_gradients(const Method& method) {
  return method.shares_gradients() || method.schedule->averages_gradients() || method.recipe.groups > 1;
}

std::vector<std::string> buffer_names(const Method& method, Footing footing) {
  std::vector<std::string> names;
  NodeBuffers buffers;
  visit_buffers(method, footing, buffers,
                [&](const std::string& name, BufferKind, Buffer&) { names.push_back(name); });
  return names;
}

void carry(Archive& archive, const Ops& ops, const std::string& name, const Buffer& buffer, bool rank_local) {
  std::vector<float> stage;
  const Vec values = on_host(ops, buffer, stage);
  rank_local ? archive.rank_local_buffer(name, values) : archive.buffer(name, values);
  if (archive.loading()) write_back(ops, values, buffer);
}

NodeBuffers take_buffers(const Method& method, Footing footing, std::size_t size, Engine& engine) {
  const std::size_t stride = stride_of(size);
  const std::size_t count = buffer_names(method, footing).size() - (footing.x.size > 0 ? 1 : 0);
  const Buffer arena = buffer_over(engine.memory(count * stride * sizeof(float)), count * stride);
  std::size_t next = 0;
  NodeBuffers buffers;
  visit_buffers(method, footing, buffers, [&](const std::string&, BufferKind, Buffer& buffer) {
    if (&buffer == &buffers.x && footing.x.size > 0) {
      buffer = footing.x;
      return;
    }
    buffer = arena.part(next, size);
    next += stride;
  });
  if (!exchanges_gradients(method)) {
    buffers.gradient = buffer_over(engine.scratch(stride * sizeof(float)), size);
  }
  return buffers;
}

}  // namespace tacit
