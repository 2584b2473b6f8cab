#include "session/run_state.h"

#include <algorithm>
#include <utility>

#include "session/draft.h"

namespace tacit {
namespace {

// Returns the recipe with the settings replaced that do not support this number of nodes.
Recipe fit_recipe(const Method& method, int nodes) {
  Recipe recipe = method.recipe;
  if (nodes % recipe.groups != 0) recipe.groups = 1;
  if (method.topology->refuses(nodes / static_cast<int>(recipe.groups))) recipe.topology = {"one_peer", {}};
  return recipe;
}

std::vector<int> without(std::vector<int> ids, const std::vector<int>& removed) {
  std::erase_if(ids, [&](int id) { return std::ranges::count(removed, id) > 0; });
  return ids;
}

}  // namespace

RunState::RunState(const RunConfig& config, SinkFactory make_sinks, const StopFlag& stop)
    : initial_(config), world_(config.world), make_sinks_(std::move(make_sinks)), stop_(stop), current_(config) {
  config.meet();
  summary_.info = config.info;
  summary_.info.steps = config.options.steps;
  open_sinks_if_primary();
  start_time_ = std::chrono::steady_clock::now();
  members_ = world_.members();
  for (const int id : members_) saved_[id];
  world_.let_members_change(true);
}

void RunState::open_sinks_if_primary() {
  if (sinks_ || world_.first() > 0) return;
  sinks_ = make_sinks_();
  for (Sink* sink : *sinks_) sink->start(summary_.info);
}

std::unique_ptr<Trainer> RunState::make_trainer(Engine& engine, std::unique_ptr<LocalTask> task) {
  CarriedState& saved = saved_.at(members_[static_cast<std::size_t>(engine.rank())]);
  auto trainer = std::make_unique<Trainer>(*current_, engine, std::move(task), stop_, &saved);
  if (engine.rank() == world_.first()) trainer->pour_into(sinks_.value_or(std::span<Sink* const>()), &summary_);
  return trainer;
}

void RunState::change_membership(const std::string& reason) {
  const std::vector<int> previous = std::exchange(members_, world_.members());
  const std::vector<int> survivors = without(members_, world_.newcomers());
  MemberChange change;
  change.generation = world_.generation();
  change.members = members_;
  change.lost = without(previous, survivors);
  change.joined = without(members_, survivors);
  change.why = reason;
  for (const int id : change.lost) saved_.erase(id);
  for (const int id : members_) saved_[id].news = &changes_;
  for (const int id : change.joined) saved_[id].joined = true;
  const bool is_joining = std::ranges::count(change.joined, members_[static_cast<std::size_t>(world_.first())]) > 0;
  changes_.add(std::move(change), is_joining);
  reconfigure();
  open_sinks_if_primary();
}

void RunState::reconfigure() {
  const Recipe recipe = fit_recipe(initial_.method, world_.nodes());
  current_.reset();
  fallback_method_.reset();
  if (!differing_keys(recipe, initial_.method.recipe).empty()) {
    fallback_method_ = make_method(recipe);
    if (initial_.storage != nullptr) initial_.storage->adapt(*fallback_method_);
  }
  current_.emplace(fallback_method_ ? *fallback_method_ : initial_.method, world_, initial_.model);
  current_->info = initial_.info;
  current_->options = initial_.options;
  current_->storage = initial_.storage;
}

Summary RunState::finish() {
  if (summary_.ending == Ending::left) return summary_;
  world_.let_members_change(false);
  summary_.wall_s = std::chrono::duration<double>(std::chrono::steady_clock::now() - start_time_).count();
  if (!sinks_) return summary_;
  for (Sink* sink : *sinks_) {
    try {
      sink->finish(summary_);
    } catch (const Unwritten& error) {  // the training itself has succeeded
      summary_.info.warnings.emplace_back(error.what());
    }
  }
  return summary_;
}

}  // namespace tacit
