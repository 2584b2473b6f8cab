// The parts of Node that handle checkpoints and membership changes.
#include "method/node.h"

namespace tacit {

void Node::serialize(Archive& archive) {
  // A training script may save on a single rank, so saving must not wait for the others.
  if (archive.loading()) {
    delayed_.discard();
  } else if (context_.storage == nullptr) {
    delayed_.receive();
  } else if (!is_in_storage()) {
    read_stored_model(fetch_buffer());
    adopt_fetched();
  }
  if (is_in_storage()) context_.parameters.serialize(archive);
  context_.for_each_buffer([&](const std::string& name, BufferKind kind, Buffer& buffer) {
    if (kind != BufferKind::scratch && kind != BufferKind::result)
      serialize_buffer(archive, context_.ops, name, buffer, is_rank_local(kind));
  });
  serialize_common(archive);
  archive.scalar("push_sum_mass", context_.mass);
  if (context_.method.schedule->adapts_to_link) archive.scalar("wait_term", context_.wait_term);
  if (context_.method.schedule->wants_drift) drift_.serialize(archive);
  gossip_.serialize(archive);
  archive.scalar("dropped_steps", context_.dropped_steps);
  gradients_.serialize_compressor(archive);
  PrefixedArchive averaging(archive, "averaging.");
  scalars_.serialize(averaging);
  delayed_average().serialize(averaging);
  delayed_.serialize(archive);
  if (archive.loading() && context_.storage != nullptr && !is_in_storage())
    context_.parameters.store_loaded(0, model());
  const Buffer reference = context_.buffers.reference;
  if (context_.parameters.has_16_bit_tensors() && reference.size > 0)
    serialize_buffer(archive, context_.ops, "reference", reference);
}

void Node::serialize_common(Archive& archive) {
  archive.scalar("inner_start_step", context_.inner_start_step);
  archive.scalar("average_count", context_.average_count);
  scalars_.serialize_common(archive);
  gradients_.serialize_lr(archive);
  context_.schedule.serialize(archive);
}

void Node::load_reusable_state(Archive& archive, const ReusableState& reusable) {
  context_.for_each_buffer([&](const std::string& name, BufferKind kind, Buffer& buffer) {
    if ((reusable.inner && kind == BufferKind::inner_state) ||
        (reusable.outer && kind == BufferKind::outer_state) ||
        (reusable.residual && &buffer == &context_.buffers.gradient_residual))
      serialize_buffer(archive, context_.ops, name, buffer);
  });
  if (reusable.inner) archive.scalar("inner_start_step", context_.inner_start_step);
  if (!reusable.residual) return;
  gradients_.serialize_lr(archive);
  gradients_.serialize_compressor(archive);
}

// A training script owns its optimizer's state.
bool Node::is_resynchronized(BufferKind kind) const {
  return kind == BufferKind::model || kind == BufferKind::outer_state ||
         (kind == BufferKind::inner_state && context_.storage == nullptr);
}

void Node::load_shared_state(Archive& archive) {
  context_.for_each_buffer([&](const std::string& name, BufferKind kind, Buffer& buffer) {
    if (is_resynchronized(kind) && &buffer != &context_.buffers.x)
      serialize_buffer(archive, context_.ops, name, buffer);
  });
  serialize_common(archive);
}

// An aborted average is repeated after the resynchronization.
bool Node::abort_rounds() {
  if (std::exchange(must_store_model_, false)) store_model();
  const bool recompute = gradients_.abort();
  const bool opens_average = context_.rounds.starts == RoundType::average;
  const bool was_averaging = delayed_.is_average() || (blocking_.open && opens_average);
  if (was_averaging) (delayed_.is_average() ? delayed_average() : *blocking_average_).roll_back();
  averaging_.abort_inner_state();
  DelayTiming& timing = context_.schedule.delay_timing();
  timing.open = false;
  if (was_averaging || (in_step_ && opens_average)) timing.average_pending = true;
  return std::exchange(in_step_, false) && !recompute;
}

void Node::serialize_local(Archive& archive) {
  if (!archive.loading()) fetch_model();
  // The successor starts with mass 1, so it inherits the debiased model.
  if (!archive.loading() && context_.config.push_sum) context_.ops.copy(model(), parameters());
  context_.for_each_buffer([&](const std::string& name, BufferKind kind, Buffer& buffer) {
    if (!is_resynchronized(kind) && kind != BufferKind::residual) return;
    if (!archive.loading() || archive.contains(name, buffer.size))
      serialize_buffer(archive, context_.ops, name, buffer);
  });
  archive.scalar("dropped_steps", context_.dropped_steps);
  archive.scalar("global_rounds", context_.global_rounds);
}

std::vector<Buffer> Node::resync_buffers() {
  std::vector<Buffer> buffers;
  if (is_in_storage()) {  // a copy, so that another membership change cannot leave the model partly averaged
    resync_memory_ = context_.ops.allocate(context_.layout.size() * sizeof(float));
    buffers.push_back({reinterpret_cast<float*>(resync_memory_.get()), context_.layout.size()});
    read_stored_model(buffers.back());
  }
  context_.for_each_buffer([&](const std::string&, BufferKind kind, Buffer& buffer) {
    if (is_resynchronized(kind)) buffers.push_back(buffer);
  });
  return buffers;
}

// The residuals of a node that missed a round may already have been applied, or refer to an older model.
void Node::finish_resync(long rounds) {
  if (const auto memory = std::exchange(resync_memory_, nullptr))
    context_.parameters.store(0, {reinterpret_cast<float*>(memory.get()), context_.layout.size()});
  if (context_.global_rounds < rounds) context_.clear_residuals();
  context_.global_rounds = rounds + 1;
}

}  // namespace tacit
