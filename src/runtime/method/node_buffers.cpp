#include "method/node_buffers.h"

#include "base/error.h"
#include "method/round_schedule.h"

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
bool swaps_buffers(const MethodConfig& method, BufferConfig config) {
  if (!method.gossips() || method.recipe.delay > 0 || method.gossip_mode() != GossipMode::exact) return false;
  return !config.in_place || method.correction != Correction::none || method.outer_on == OuterOn::gossip;
}

bool has_shared_model(const MethodConfig& method) {
  return method.outer->needs_shared_model || method.schedule->wants_consensus_distance ||
         method.averages_differences();
}

// Returns whether a method reads the parameters only to send them, and writes only the results of rounds.
bool can_work_in_storage(const MethodConfig& method, BufferConfig config) {
  if (method.correction != Correction::none || method.schedule->wants_drift) return false;
  if (!method.gossips()) return true;
  return config.in_place && !config.push_sum && !has_shared_model(method) && method.recipe.delay == 0 &&
         !is_streaming(method.recipe) && method.gossip_mode() != GossipMode::choco &&
         method.outer_on != OuterOn::gossip;
}

// Returns whether every round leaves the whole new model in `received`.
bool receives_reference(const MethodConfig& method, BufferConfig config) {
  const Recipe& recipe = method.recipe;
  return config.in_storage && recipe.delay == 0 && !is_streaming(recipe);
}

std::size_t buffer_size(const MethodConfig& method, BufferKind kind, const Layout& layout) {
  if (kind == BufferKind::drift) return (layout.size() + 1) / 2;
  if ((kind != BufferKind::delayed_round && kind != BufferKind::result) || method.gossips())
    return layout.size();
  std::size_t size = 0;
  for (const Fragment& fragment : split_layout(layout, method.recipe.fragments))
    size = std::max(size, fragment.layout.size());
  return size;
}

}  // namespace

void visit_buffers(const MethodConfig& method, BufferConfig config, NodeBuffers& buffers,
                   const BufferVisitor& visit) {
  if (config.storage_transfers) return;
  if (config.state_in_storage) {
    if (method.reads_gradients()) visit("gradient", BufferKind::scratch, buffers.gradient);
    return;
  }
  const Recipe& recipe = method.recipe;
  using enum BufferKind;
  const auto visit_each = [&](const char* name, BufferKind kind, std::vector<Buffer>& list, int count) {
    list.resize(static_cast<std::size_t>(count));
    for (std::size_t k = 0; k < list.size(); ++k) visit(fmt::format("{}.{}", name, k), kind, list[k]);
  };
  if (!config.in_storage) visit("parameters", model, buffers.x);
  if (method.exchanges_gradients()) visit("gradient", scratch, buffers.gradient);
  const bool is_choco = method.gossips() && method.gossip_mode() == GossipMode::choco;
  if ((is_choco && recipe.delay == 0) || swaps_buffers(method, config))
    visit("mixed", scratch, buffers.mixed);
  if (config.push_sum) visit("debiased", scratch, buffers.debiased);
  if (has_shared_model(method)) visit("shared_model", model, buffers.shared_model);
  if (method.schedule->wants_drift) visit("shared_model_delta", model, buffers.shared_model_delta);
  visit_each("inner", inner_state, buffers.inner, method.inner->num_buffers());
  visit_each("outer", outer_state, buffers.outer, method.outer->num_buffers);
  const bool is_delayed = recipe.delay > 0 && !method.looks_ahead;
  visit_each("snapshot", delayed_round, buffers.snapshots, !is_delayed ? 0 : method.gossips() ? 2 : 1);
  const bool keeps_model = recipe.merge > 0 || config.elastic || config.in_storage;
  const bool receives_model = method.schedule->averages_parameters || (method.gossips() && config.in_storage);
  if (is_delayed || (keeps_model && receives_model && !method.looks_ahead))
    visit("received", result, buffers.received);
  if (config.keeps_reference && !receives_reference(method, config))
    visit("reference", scratch, buffers.reference);
  if (method.gradients->needs_error_feedback) visit("residual.gradient", residual, buffers.gradient_residual);
  if (method.global_codec->needs_error_feedback) visit("residual.model", residual, buffers.model_residual);
  if (method.looks_ahead) visit("drift", drift, buffers.drift);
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
  const MethodConfig& method = settings.method;
  ModelStorage* const storage = settings.storage;
  BufferConfig config{settings.graph.stochasticity() == Stochasticity::columns,
                      storage != nullptr && engine.sends_copies(), engine.is_elastic()};
  if (storage == nullptr) return config;
  config.state_in_storage = storage->runs_passes();
  config.owns_memory = engine.sends_copies();
  config.storage_transfers = storage->transfers_vectors();
  config.in_storage = config.storage_transfers || can_work_in_storage(method, config);
  if (config.storage_transfers) return config;
  const bool measures_from_shared_model = config.in_storage && has_shared_model(method);
  config.keeps_reference = method.exchanges_models() && !method.looks_ahead &&
                           (storage->has_16_bit_tensors(settings.layout) ||
                            (storage->checks_updates() && !measures_from_shared_model));
  return config;
}

std::vector<std::pair<std::string, std::size_t>> buffer_sizes(const MethodConfig& method, BufferConfig config,
                                                              const Layout& layout) {
  std::vector<std::pair<std::string, std::size_t>> sizes;
  NodeBuffers buffers;
  visit_buffers(method, config, buffers, [&](const std::string& name, BufferKind kind, Buffer&) {
    sizes.emplace_back(name, buffer_size(method, kind, layout));
  });
  return sizes;
}

DetachedBuffer allocate_detached(std::size_t size) {
  const std::shared_ptr<std::byte> memory = ops::allocate(size * sizeof(float));
  return {{reinterpret_cast<float*>(memory.get()), size}, memory};
}

Buffer NodeBuffers::allocate_owned(std::size_t size) {
  memory.push_back(ops::allocate(size * sizeof(float)));
  return {reinterpret_cast<float*>(memory.back().get()), size};
}

// Owned buffers are allocated separately, so that each can outlive the node on its own.
NodeBuffers allocate_buffers(const MethodConfig& method, BufferConfig config, const Layout& layout,
                             Engine& engine) {
  NodeBuffers buffers;
  const std::size_t stride = stride_of(layout.size());
  std::size_t total = stride * static_cast<std::size_t>(method.inner->num_buffers());
  if (!config.owns_memory) {
    total = 0;
    for (const auto& [name, size] : buffer_sizes(method, config, layout)) total += stride_of(size);
  }
  const Buffer block =
      config.owns_memory ? buffers.allocate_owned(std::max<std::size_t>(total, 1))
                         : buffer_over(engine.memory(std::max<std::size_t>(total, 1) * sizeof(float)), total);
  std::size_t next = 0;
  visit_buffers(method, config, buffers, [&](const std::string&, BufferKind kind, Buffer& buffer) {
    const std::size_t size = buffer_size(method, kind, layout);
    const bool is_separate = config.owns_memory && kind != BufferKind::inner_state;
    buffer = is_separate ? buffers.allocate_owned(size)
                         : block.slice(std::exchange(next, next + stride_of(size)), size);
  });
  if (config.keeps_reference && buffers.reference.size == 0) buffers.reference = buffers.received;
  if (!method.exchanges_gradients() && !config.in_storage)
    buffers.gradient = buffer_over(engine.scratch(stride * sizeof(float)), layout.size());
  return buffers;
}

}  // namespace tacit
