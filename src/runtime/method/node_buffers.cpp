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
bool swaps_buffers(const Method& method, BufferConfig config) {
  if (!method.gossips() || method.recipe.delay > 0 || method.gossip_mode() != GossipMode::exact) return false;
  return !config.in_place || method.correction != Correction::none || method.outer_on == OuterOn::gossip;
}

}  // namespace

void visit_buffers(const Method& method, BufferConfig config, NodeBuffers& buffers,
                   const BufferVisitor& visit) {
  const bool anchored = method.outer->needs_anchor || method.schedule->wants_consensus_distance ||
                        method.averages_differences();
  const Recipe& recipe = method.recipe;
  using enum BufferKind;
  const auto visit_each = [&](const char* name, BufferKind kind, std::vector<Buffer>& list, int count) {
    list.resize(static_cast<std::size_t>(count));
    for (std::size_t k = 0; k < list.size(); ++k) visit(fmt::format("{}.{}", name, k), kind, list[k]);
  };
  visit("parameters", model, buffers.x);
  if (exchanges_gradients(method)) visit("gradient", scratch, buffers.gradient);
  const bool is_choco = method.gossips() && method.gossip_mode() == GossipMode::choco;
  if ((is_choco && recipe.delay == 0) || swaps_buffers(method, config))
    visit("mixed", scratch, buffers.mixed);
  if (config.push_sum) visit("debiased", scratch, buffers.debiased);
  if (anchored) visit("anchor", model, buffers.anchor);
  if (method.schedule->wants_drift) visit("anchor_delta", model, buffers.anchor_delta);
  visit_each("inner", inner_state, buffers.inner, method.inner->num_buffers());
  visit_each("outer", outer_state, buffers.outer, method.outer->num_buffers);
  visit_each("snapshot", delayed_round, buffers.snapshots, recipe.delay > 0 ? 2 : 0);
  if (recipe.delay > 0 || recipe.merge > 0) {
    visit("received", delayed_round, buffers.received);
  } else if (config.elastic && method.schedule->averages_parameters) {
    visit("averaged", scratch, buffers.received);
  }
  if (method.gradients->needs_error_feedback) visit("residual.gradient", residual, buffers.gradient_residual);
  if (method.global_codec->needs_error_feedback) visit("residual.model", residual, buffers.model_residual);
  if (is_choco) {
    visit("choco.public_copy", gossip_state, buffers.public_copy);
    visit("choco.neighbor_average", gossip_state, buffers.neighbor_average);
  }
  if (method.correction == Correction::d2) visit("d2.correction", gossip_state, buffers.diffusion_correction);
  if (method.correction == Correction::tracking) {
    visit("previous_gradient", gossip_state, buffers.previous_gradient);
    visit("tracker", gossip_state, buffers.tracker);
    visit("mixed_tracker", scratch, buffers.mixed_tracker);
  }
}

Buffer buffer_over(std::span<std::byte> memory, std::size_t size) {
  assert(memory.size() >= size * sizeof(float));
  return {reinterpret_cast<float*>(memory.data()), size};
}

Buffer NodeBuffers::all_inner() const {
  if (inner.empty()) return {};
  const float* end = inner.back().data + inner.back().size;
  return {inner.front().data, static_cast<std::size_t>(end - inner.front().data)};
}

BufferConfig make_buffer_config(const NodeSettings& settings, const Engine& engine) {
  BufferConfig config{settings.graph.stochasticity() == Stochasticity::columns,
                      settings.storage != nullptr && engine.sends_copies(), engine.is_elastic()};
  // The script's memory cannot serve as x if x is swapped, or under push-sum, where the script sees x / mass.
  if (settings.storage != nullptr && !config.push_sum && !swaps_buffers(settings.method, config))
    config.external_x = settings.storage->contiguous_parameters(settings.layout.size());
  return config;
}

bool exchanges_gradients(const Method& method) {
  return method.all_reduces_gradients() || method.schedule->averages_gradients ||
         method.recipe.group_size > 1;
}

std::vector<std::string> buffer_names(const Method& method, BufferConfig config) {
  std::vector<std::string> names;
  NodeBuffers buffers;
  visit_buffers(method, config, buffers,
                [&](const std::string& name, BufferKind, Buffer&) { names.push_back(name); });
  return names;
}

void serialize_buffer(Archive& archive, const Ops& ops, const std::string& name, const Buffer& buffer,
                      bool rank_local) {
  std::vector<float> stage;
  const Vec values = on_host(ops, buffer, stage);
  rank_local ? archive.rank_local_buffer(name, values) : archive.buffer(name, values);
  if (archive.loading()) write_back(ops, values, buffer);
}

NodeBuffers allocate_buffers(const Method& method, BufferConfig config, std::size_t size, Engine& engine) {
  const std::size_t stride = stride_of(size);
  const std::size_t count = buffer_names(method, config).size() - (config.external_x.size > 0 ? 1 : 0);
  const Buffer arena = buffer_over(engine.memory(count * stride * sizeof(float)), count * stride);
  std::size_t next = 0;
  NodeBuffers buffers;
  visit_buffers(method, config, buffers, [&](const std::string&, BufferKind, Buffer& buffer) {
    if (&buffer == &buffers.x && config.external_x.size > 0) {
      buffer = config.external_x;
      return;
    }
    buffer = arena.slice(next, size);
    next += stride;
  });
  if (!exchanges_gradients(method)) {
    buffers.gradient = buffer_over(engine.scratch(stride * sizeof(float)), size);
  }
  return buffers;
}

}  // namespace tacit
