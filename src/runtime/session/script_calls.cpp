#include "session/script_calls.h"

#include <algorithm>
#include <array>

#include "base/error.h"
#include "base/key.h"
#include "base/scope_exit.h"
#include "files/state_file.h"
#include "method/node_buffers.h"

namespace tacit::script {
namespace {

std::int64_t hash_of_shapes(const LoopSettings& settings) {
  Key key(settings.statistics.size());
  for (const TensorInfo& tensor : settings.layout.tensors) key = key.at(tensor.rows).at(tensor.cols);
  return static_cast<std::int64_t>(key.bits());
}

// Starts a collective call of the script; see CollectiveMonitor.
void expect_all_ranks(ScriptRun& run, const std::string& call, const CollectiveMonitor::Limit& limit = {}) {
  const auto sum = [&](std::span<double> values) { run.generation().replica.all_reduce({}, values); };
  run.collectives.expect_all_ranks(call, run.progress.script_step(), sum, limit);
}

void average_parameters(ScriptRun& run) {
  if (!run.guarded.transfers_vectors())
    return run.generation().replica.average_parameters(run.node()->chunks());
  tacit_operation average = make_operation(TACIT_OPERATION_AVERAGE, TACIT_PARAMETERS, 1);
  run.guarded.run_operation(average);
}

struct LoadVote {
  bool is_readable = false;
  bool is_foreign = false;  // the state is another rank's
  long step = 0;
};

// Returns whether any rank's state is foreign. Throws RuntimeError on all ranks unless all can load the same
// step.
bool vote_to_load(ScriptRun& run, const LoadVote& own) {
  enum Field : std::size_t { readable, foreign, step };
  expect_all_ranks(run, "loading a state");
  const auto own_step = static_cast<double>(own.step);
  const auto votes = run.generation().replica.all_gather(
      std::array{own.is_readable ? 1.0 : 0.0, own.is_foreign ? 1.0 : 0.0, own_step});
  const auto member = [&](auto vote) {
    return run.backend.members()[static_cast<std::size_t>(vote - votes.begin())];
  };
  const auto unreadable = std::ranges::find_if(votes, [](const auto& vote) { return vote[readable] == 0; });
  const auto other = std::ranges::find_if(votes, [&](const auto& vote) { return vote[step] != own_step; });

  if (!own.is_readable) return false;  // the caller has a more specific error
  if (unreadable != votes.end())
    fail("rank {} could not read its state, so no rank has loaded one", member(unreadable));
  if (other != votes.end()) {
    fail(
        "this state is from step {}, but that of rank {} is from step {}; load the same checkpoint on all "
        "ranks",
        own.step, member(other), (*other)[step]);
  }
  return std::ranges::any_of(votes, [](const auto& vote) { return vote[foreign] > 0; });
}

}  // namespace

void save(ExternalLoop& loop, const std::filesystem::path& file) {
  ScriptRun& run = loop.run();
  const StateVisitor save = [&](Archive& archive) {
    ScriptRun::GenerationState& current = run.generation();
    run.guarded.substitute(current.own_model ? &*current.own_model : nullptr);
    const ScopeExit reset([&] { run.guarded.substitute(nullptr); });
    int rank = current.engine.rank(), size = current.engine.size();
    archive.scalar("rank", rank);
    archive.scalar("ranks", size);
    std::int64_t shapes = hash_of_shapes(run.settings);
    archive.scalar("shapes", shapes);
    current.synchronizer->serialize(archive);
  };
  loop.call_between_steps("save the state", [&] { write_state(file, save); });
}

bool load(ExternalLoop& loop, const std::filesystem::path& file) {
  ScriptRun& run = loop.run();
  if (run.guarded.runs_passes()) fail<ErrorKind::call_order>("the storage holds the method's state itself");
  bool has_voted = false, is_partly_loaded = false, is_foreign = false;
  const StateVisitor load = [&](Archive& archive) {
    ScriptRun::GenerationState& current = run.generation();
    int rank = 0, size = 0;
    std::int64_t step = 0, shapes = 0;
    archive.scalar("rank", rank);
    archive.scalar("ranks", size);
    archive.scalar("step", step);
    archive.scalar("shapes", shapes);
    if (run.progress.is_behind()) return;  // the other ranks' state is newer
    current.synchronizer->check_recipe(archive);
    if (shapes != hash_of_shapes(run.settings)) fail("the state was saved for a model with different shapes");
    has_voted = true;
    is_foreign =
        vote_to_load(run, {true, rank != current.engine.rank() || size != current.engine.size(), step});
    is_partly_loaded = true;
    current.engine.rewind();
    // The rank-specific parts of another rank's state are reset.
    ForeignRankArchive others(archive);
    current.synchronizer->serialize(is_foreign ? others : archive);
    if (Node& node = *run.node(); is_foreign && node.shared_model().size > 0) {
      // The saved parameters contain a share of the residual, which has just been reset.
      run.storage.put(Role::parameters, 0, node.shared_model());
      node.clear_drift();
    }
    current.own_model.reset();
  };
  std::string fatal_error;
  loop.call_between_steps("load a state", [&] {
    try {
      read_state(file, load);
      run.progress.mark_loaded();
    } catch (const MembershipChanged&) {
      fail("the membership changed while loading the state; load it again on all ranks");
    } catch (const std::exception& error) {
      if (!has_voted && !run.progress.is_behind()) vote_to_load(run, {});
      if (!is_partly_loaded) throw;
      fatal_error = error.what();
    }
  });
  if (fatal_error.empty()) return is_foreign;
  return run.attempt([&] {
    fail<ErrorKind::other>("the state was loaded only in part, so training cannot continue: {}", fatal_error);
  });
}

// Does nothing after end(), when all ranks hold the average, or after this rank has left the job.
void average(ExternalLoop& loop) {
  ScriptRun& run = loop.run();
  if (run.has_ended() && !run.has_failed()) return;
  if (run.guarded.runs_passes()) fail<ErrorKind::call_order>("the storage holds the shared model itself");
  loop.call_between_steps("average the model", [&] {
    ScriptRun::GenerationState& current = run.generation();
    // With a shared model, only running statistics differ between ranks.
    const bool communicates =
        !run.progress.skips_average() && (!run.method.looks_ahead || run.settings.statistics.size() > 0);
    if (communicates) expect_all_ranks(run, "averaging the model");
    Node& node = *run.node();
    const Replica::Snapshot own =
        current.own_model ? *current.own_model : current.replica.snapshot(node.spare_buffer());
    try {
      if (communicates && !run.method.looks_ahead) average_parameters(run);
      if (communicates) current.replica.average_statistics();
    } catch (...) {
      current.replica.restore(own);
      throw;
    }
    current.own_model = own;
    run.progress.count_average();
    if (node.shared_model().size > 0) run.storage.put(Role::parameters, 0, node.shared_model());
  });
}

void restore(ExternalLoop& loop) {
  ScriptRun& run = loop.run();
  if (run.has_ended() && !run.has_failed()) return;
  loop.call_between_steps("restore the model", [&] {
    ScriptRun::GenerationState& current = run.generation();
    if (!run.progress.has_averaged())
      fail<ErrorKind::call_order>("restore: the model has not been averaged, so there is nothing to restore");
    if (current.own_model)
      current.replica.restore(*current.own_model);  // unless a step, a load or a resync has replaced it
    current.own_model.reset();
  });
}

void exit_barrier(ExternalLoop& loop, double timeout_s) {
  ScriptRun& run = loop.run();
  loop.call_between_steps("wait for the other ranks to exit", [&] {
    expect_all_ranks(run, "exit", {timeout_s, run.exited_early()});
  });
}

}  // namespace tacit::script
