#include "method/agreement_round.h"

#include "base/key.h"

namespace tacit {
namespace {

std::uint32_t extension_fingerprint(const MethodConfig& method, const Graph& graph) {
  const std::array parts = {method.topology->is_extension() ? graph.fingerprint() | 1U : 0,
                            method.gradients->fingerprint, method.codec->fingerprint,
                            method.global_codec->fingerprint};
  if (std::ranges::max(parts) == 0) return 0;
  Key key(0);
  for (const std::uint64_t part : parts) key = key.at(part);
  return static_cast<std::uint32_t>(key.bits()) | 1U;
}

}  // namespace

AgreementRound::AgreementRound(NodeContext& node, const Graph& graph)
    : node_(node), fingerprint_(extension_fingerprint(node.method, graph)) {}

void AgreementRound::open() {
  const bool has_decided = node_.method.schedule->is_extension && node_.average_count != compared_averages_;
  const bool is_first = fingerprint_ != 0 && count_ == 0;
  if (round_.status.open || !(has_decided || is_first)) return;
  compared_averages_ = node_.average_count;
  period_ = node_.schedule.period();
  ++count_;
  // Other rounds on this channel use segment 0.
  round_.open(node_.engine, segment_tag(node_.batch.step, 1 + count_ % 2), node_.phase,
              {static_cast<double>(period_), static_cast<double>(fingerprint_)});
}

// If the values differ, at least the nodes with the smallest and the largest one fail, which ends the run.
void AgreementRound::close() {
  if (!round_.close()) return;
  const double nodes = node_.engine.size();
  const double mean_period = round_.scalars[0] / nodes;
  if (std::abs(mean_period / static_cast<double>(period_) - 1) > 1e-12) {
    fail(
        "{}: the ranks have decided differently. Before step {}, rank {} has chosen a period of {}, but "
        "their "
        "mean is {:g}. A rule must depend only on its inputs, and all ranks need the same version of it",
        node_.method.recipe.schedule.name, node_.batch.step, node_.engine.rank(), period_, mean_period);
  }
  if (round_.scalars[1] != nodes * fingerprint_) {
    fail(
        "the topology or the codec gives other results on rank {} than on some other rank. An extension must "
        "depend only on its inputs, and all ranks need the same version of it",
        node_.engine.rank());
  }
}

}  // namespace tacit
