#include "runner/trainer.h"

#include "method/node_buffers.h"

namespace tacit {

Trainer::Trainer(const Data& data, Engine& engine, const SynchronizerFactory& make_synchronizer)
    : task_(data.task),
      shards_(data.shards),
      key_(data.key),
      engine_(engine),
      scratch_(engine.workspace(task_.scratch_bytes())),
      synchronizer_(make_synchronizer(*this)) {}

bool Trainer::advance() {
  synchronizer_->begin_phase();
  for (;;) {
    switch (synchronizer_->poll()) {
      case Synchronizer::Need::batch: synchronizer_->submit_batch(compute_gradient()); break;
      case Synchronizer::Need::update:
        synchronizer_->node().step_optimizer();
        synchronizer_->submit_update();
        break;
      case Synchronizer::Need::messages: return true;
      case Synchronizer::Need::nothing: return false;
    }
  }
}

BatchResult Trainer::compute_gradient() {
  Node& node = synchronizer_->node();
  const long step = synchronizer_->step();
  const int rank = engine_.rank();
  if (!shards_.has_data(rank, step)) return {.out_of_data = true};
  const Ops& ops = engine_.ops();
  const Key key = key_.at(static_cast<std::uint64_t>(rank)).at(static_cast<std::uint64_t>(step));
  const Vec parameters = on_host(ops, node.model(), staged_parameters_);
  const Vec gradient = on_host(ops, node.gradient(), staged_gradient_);
  const GradientReadyCallback send_early = [&node, step](std::size_t first) {
    node.gradients_ready(step, first);
  };
  const bool is_staged = !staged_gradient_.empty();
  const Workspace workspace{scratch_, synchronizer_->model_buffers(),
                            node.overlaps_gradients() && !is_staged ? &send_early : nullptr};
  const double loss = shards_.gradient({rank, engine_.size(), step, key}, parameters, gradient, workspace);
  if (is_staged) ops.write(gradient, node.gradient());
  return {loss};
}

LocalTask::Totals Trainer::evaluate(ConstVec parameters, Vec buffers) const {
  const Score score = shards_.evaluate(parameters, engine_.rank(), engine_.size(), {scratch_, buffers});
  return {score.loss, score.correct, score.count};
}

}  // namespace tacit
