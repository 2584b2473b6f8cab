#include "method/pacer.h"

#include <algorithm>
#include <cmath>

#include "method/node_context.h"

namespace tacit {
namespace {

class StepPacer : public Pacer {
 public:
  explicit StepPacer(NodeContext& node) : node_(node) {}

  void count_step() override { node_.stats.lr_sum += node_.lr(); }
  void count_update() override { node_.stats.samples += std::llround(node_.batch_size); }

  // The weight is the number of samples since the last round. Weights are uniform if models already mix
  // through gossip or groups, or if the schedule measures consensus distance. Under push-sum, no mass may be
  // left out.
  double weight() const override {
    const Method& method = node_.method;
    const bool may_abstain = (node_.batch.out_of_data || node_.update_rejected) && !node_.config.push_sum;
    const long long count = std::max(node_.stats.samples, may_abstain ? 0LL : 1LL);
    const bool uniform =
        method.gossips() || method.recipe.group_size > 1 || method.schedule->wants_consensus_distance;
    return static_cast<double>(uniform ? std::min(count, 1LL) : count);
  }
  bool skips_empty_round(const Votes& totals) const override {
    return node_.storage != nullptr && totals.out_of_data == node_.engine.size();
  }

 protected:
  NodeContext& node_;
};

// Also counts the job's samples, which decide whose model a joining site receives.
class LockstepPacer final : public StepPacer {
 public:
  using StepPacer::StepPacer;

  void count_step() override {
    StepPacer::count_step();
    if (node_.batch.out_of_data) return;
    ended_nodes_ = std::max(ended_nodes_, node_.vote_totals.out_of_data);
    node_.total_samples += std::llround(job_batch_size_ * (1 - ended_nodes_ / node_.engine.size()));
  }
  void set_job_batch_size(double samples) override { job_batch_size_ = samples; }

 private:
  double job_batch_size_ = node_.batch_size;
  double ended_nodes_ = 0;  // as of the last votes
};

// Counts nothing itself; see Node::add_work.
class TimePacer final : public Pacer {
 public:
  explicit TimePacer(NodeContext& node) : stats_(node.stats), looks_ahead_(node.method.looks_ahead) {}

  // An update that spans more steps is longer already. With lookahead, the weight is therefore the batch
  // size, so that every sample counts equally; see AverageScalars::mean_factor.
  double weight() const override {
    const long divisor = looks_ahead_ ? std::max(1L, stats_.optimizer_steps) : 1;
    return static_cast<double>(stats_.samples) / static_cast<double>(divisor);
  }
  bool skips_empty_round(const Votes& /*totals*/) const override { return true; }
  bool trains_during_waits() const override { return true; }
  void serialize(Archive& archive) override {
    archive.scalar("samples", stats_.samples);
    archive.scalar("optimizer_steps", stats_.optimizer_steps);
    archive.scalar("lr_sum", stats_.lr_sum);
  }
  void drop_work() override { stats_ = {}; }

 private:
  PeriodStats& stats_;
  const bool looks_ahead_;
};

}  // namespace

std::unique_ptr<Pacer> make_pacer(NodeContext& node) {
  switch (node.method.pacing) {
    case Pacing::time: return std::make_unique<TimePacer>(node);
    case Pacing::lockstep: return std::make_unique<LockstepPacer>(node);
    case Pacing::ranks: break;
  }
  return std::make_unique<StepPacer>(node);
}

}  // namespace tacit
