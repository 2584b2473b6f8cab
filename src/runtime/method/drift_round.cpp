#include "method/drift_round.h"

namespace tacit {

// Sends the squared distance from the anchor and the displacement along the anchor's last move. The mean of
// the former minus the squared mean of the latter bounds the consensus distance.
void DriftRound::open() {
  const Buffer x = node_.buffers.x, delta = node_.buffers.anchor_delta, anchor = node_.buffers.anchor;
  const double delta_squared = ops::dot(delta, delta), along = ops::dot(delta, x) - ops::dot(delta, anchor);
  round_.open(node_.engine, node_.batch.step, node_.phase,
              {ops::squared_distance(x, anchor), delta_squared > 0 ? along / std::sqrt(delta_squared) : 0});
}

std::optional<double> DriftRound::close() {
  if (!round_.close()) return std::nullopt;
  const double projection = round_.scalars[1] / node_.engine.size();
  return round_.scalars[0] / node_.engine.size() - projection * projection;
}

void DriftRound::serialize(Archive& archive) {
  round_.wait();
  archive.scalar("drift.open", round_.status.open);
  archive.scalar("drift.squared_distance", round_.scalars[0]);
  archive.scalar("drift.projection", round_.scalars[1]);
}

}  // namespace tacit
