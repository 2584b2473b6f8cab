#include "session/run_state.h"

#include <algorithm>
#include <utility>

#include "base/system.h"
#include "files/atomic_file.h"

namespace tacit {
namespace {

// Returns the recipe with a fallback for a group size or topology that does not fit this number of nodes.
Recipe fit_recipe(const MethodConfig& method, int nodes) {
  Recipe recipe = method.recipe;
  if (nodes % recipe.group_size != 0) recipe.group_size = 1;
  if (method.topology->validate(nodes / static_cast<int>(recipe.group_size)))
    recipe.topology = {"one_peer", {}};
  return recipe;
}

std::vector<int> without(std::vector<int> ids, const std::vector<int>& removed) {
  std::erase_if(ids, [&](int id) { return std::ranges::count(removed, id) > 0; });
  return ids;
}

}  // namespace

RunState::RunState(const RunConfig& config, SinkFactory make_sinks, const StopFlag& stop)
    : initial_(config),
      backend_(config.backend),
      make_sinks_(std::move(make_sinks)),
      stop_(stop),
      current_(config) {
  config.rendezvous();
  summary_.info = config.info;
  summary_.info.steps = config.options.steps;
  open_sinks_if_primary();
  start_s_ = monotonic_seconds();
  members_ = backend_.members();
  for (const int id : members_) saved_[id];
  backend_.set_elastic(true);
}

void RunState::open_sinks_if_primary() {
  if (sinks_ || backend_.first_rank() > 0) return;
  sinks_ = make_sinks_();
  for (Sink* sink : *sinks_) sink->on_start(summary_.info);
}

std::unique_ptr<Synchronizer> RunState::make_synchronizer(Engine& engine, LocalTask* task) {
  MemberState& saved = saved_.at(members_[static_cast<std::size_t>(engine.rank())]);
  auto synchronizer = std::make_unique<Synchronizer>(*current_, engine, task, stop_, &saved);
  if (engine.rank() == backend_.first_rank())
    synchronizer->set_outputs(sinks_.value_or(std::span<Sink* const>()), &summary_);
  return synchronizer;
}

void RunState::change_membership(const std::string& reason) {
  const std::vector<int> previous = std::exchange(members_, backend_.members());
  const std::vector<int> survivors = without(members_, backend_.joined_members());
  MembershipChange change;
  change.generation = backend_.generation();
  change.members = members_;
  change.lost = without(previous, survivors);
  change.joined = without(members_, survivors);
  change.reason = reason;
  for (const int id : change.lost) saved_.erase(id);
  for (const int id : members_) saved_[id].log = &changes_;
  for (const int id : change.joined) saved_[id].joined = true;
  const int own_id = members_[static_cast<std::size_t>(backend_.first_rank())];
  if (std::ranges::count(change.joined, own_id) > 0) changes_.completed = 0;
  changes_.pending.push_back(std::move(change));
  reconfigure();
  open_sinks_if_primary();
}

void RunState::reconfigure() {
  const Recipe recipe = fit_recipe(initial_.method, backend_.nodes());
  current_.reset();
  fallback_method_.reset();
  if (!differing_keys(recipe, initial_.method.recipe).empty())
    fallback_method_ = initial_.method.with(recipe);
  current_.emplace(fallback_method_ ? *fallback_method_ : initial_.method, backend_, initial_.model);
  current_->info = initial_.info;
  current_->options = initial_.options;
  current_->storage = initial_.storage;
}

Summary RunState::finish() {
  if (summary_.stop_reason == StopReason::left) return summary_;
  backend_.set_elastic(false);
  summary_.wall_s = monotonic_seconds() - start_s_;
  if (!sinks_) return summary_;
  for (Sink* sink : *sinks_) {
    try {
      sink->on_finish(summary_);
    } catch (const WriteError& error) {  // the training itself has succeeded
      summary_.info.warnings.emplace_back(error.what());
    }
  }
  return summary_;
}

}  // namespace tacit
