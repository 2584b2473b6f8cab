#include "session/script_run.h"

#include <algorithm>
#include <array>
#include <utility>

#include "base/error.h"
#include "base/scope_exit.h"

namespace tacit {
namespace {

// Returns the settings that must be equal on all processes before the model is broadcast.
std::vector<ConfigEntry> config_entries(const LoopSettings& settings) {
  std::vector<ConfigEntry> entries = settings.config_entries;
  entries.push_back({"guard", fmt::format("{}", settings.guard)});
  entries.push_back({"dense_in_storage", fmt::format("{}", settings.dense_in_storage)});
  entries.push_back({"adaptive_optimizer", fmt::format("{}", settings.adaptive_optimizer)});
  entries.push_back({"tensors", fmt::format("{}", settings.layout.tensors.size())});
  for (const TensorInfo& tensor : settings.layout.tensors) {
    const char* const kind = tensor.is_embedding ? " (embedding)" : "";
    entries.push_back({"shape of " + tensor.name, fmt::format("{}x{}{}", tensor.rows, tensor.cols, kind)});
  }
  return entries;
}

// Fills in the defaults for a script, which need not know its number of steps.
void resolve_length(RunOptions& options, const RunConfig& run) {
  constexpr long unbounded_steps = 1'000'000'000'000, default_log_every = 100;
  if (options.output_dir.empty() && options.log_every == 0) options.log_every = RunOptions::never;
  const bool needs_length =
      run.method.schedule->depends_on_run_length({0, run.model.steps_per_epoch, run.backend.nodes()});
  if (options.steps > 0) return;
  if (needs_length)
    fail("steps: {} needs the total number of steps; pass steps=...", print(run.method.recipe.schedule));
  options.endless = true;
  options.steps = unbounded_steps;
  if (options.log_every == 0) options.log_every = default_log_every;
}

// Gives the method the learning rate and the state size of the script's optimizer.
class ScriptOptimizer final : public InnerOptimizer {
 public:
  ScriptOptimizer(const LoopSettings& settings, const ScriptProgress& progress, const Recipe& recipe)
      : settings_(settings),
        progress_(progress),
        num_buffers_(recipe.optimizer_state == "keep" ? 0 : settings.optimizer_states) {}

  int num_buffers() const override { return num_buffers_; }
  bool normalizes_updates() const override { return settings_.adaptive_optimizer; }
  double lr(long step, long /*steps*/) const override { return progress_.lr(step); }
  // Never called: the script steps its own optimizer.
  void step(const Layout& /*layout*/, const InnerStep& /*now*/) const override {}

 private:
  const LoopSettings& settings_;
  const ScriptProgress& progress_;
  const int num_buffers_;
};

}  // namespace

ScriptRun::ScriptRun(const LoopSettings& run_settings, Backend& run_backend, ModelStorage& tensors)
    : settings(run_settings),
      backend(dynamic_cast<ProcessBackend&>(run_backend)),
      storage(tensors),
      method(make_method(settings.recipe,
                         [this](const Recipe& recipe) {
                           return std::make_unique<ScriptOptimizer>(settings, progress, recipe);
                         })),
      membership{backend.first_rank(), backend.nodes(), 1},
      member_(backend.first_rank()) {
  if (method.lr_scale != LrScale::none)
    fail("lr_scale: the training script sets the learning rate; scale it there and remove `lr_scale`");
  attempt([this] { start(); });
}

ScriptRun::~ScriptRun() {
  if (has_ended()) return;
  try {
    attempt([this] { throw RuntimeError(exited_early()); });
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the other ranks have been notified
  }
}

void ScriptRun::start() {
  if (!backend.is_joining()) {
    collectives.rendezvous(config_entries(settings));
    with_replica([](Replica& replica) { replica.broadcast(0); });
  }
  guarded.load_shared_model();  // it is that of rank 0
  const ModelInfo model{TaskTraits{settings.layout},
                        {settings.statistics, 0},
                        settings.batch_size,
                        settings.steps_per_epoch,
                        false};
  RunConfig& config = config_.emplace(method, backend, model);
  config.info.name = settings.method;
  config.info.task = "program";
  config.info.backend = settings.backend;
  config.storage = &guarded;
  config.config_entries = config_entries(settings);  // for ranks that join later
  RunOptions options = settings.options;
  resolve_length(options, config);
  config.set_options(options);
  const auto start_time = std::filesystem::file_time_type::clock::now();
  const bool starts_as_primary = backend.first_rank() == 0;
  const auto make_sinks = [=, this, directory = options.output_dir]() {
    const bool takes_over = !starts_as_primary && !directory.empty();
    return log.open(directory, takes_over ? last_logged_step(directory, start_time) : settings.resumed_step);
  };
  run_state_.emplace(config, make_sinks, stop);
}

bool ScriptRun::attempt(const std::function<void()>& action) {
  // The interrupt callback and the collective monitor are active only while the script is blocked here.
  backend.set_poll_callback([this] { poll_interrupt(); });
  collectives.set_blocked(true);
  const ScopeExit unblock([this] {
    collectives.set_blocked(false);
    backend.set_poll_callback({});
  });
  try {
    try {
      action();
      return true;
    } catch (...) {
      if (state_ != RunStage::open) throw;
      abandon_generation();
      return false;
    }
  } catch (...) {
    state_ = RunStage::ended;
    failure_ = std::current_exception();
    log.close();
    throw;
  }
}

// Handles the current exception. Returns only if that is a membership change.
void ScriptRun::abandon_generation() {
  state_ = RunStage::closed;
  keep_average();
  try {
    backend.abandon_engine(generation_ ? std::move(generation_->synchronizer) : nullptr);
  } catch (const MembershipChanged& change) {
    run_state_->change_membership(change.reason());
  }
}

ScriptRun::GenerationState& ScriptRun::connect() {
  if (is_connected()) return *generation_;
  state_ = RunStage::open;
  Engine& engine = backend.open_engine();
  collectives.begin_generation();
  member_ = backend.members()[static_cast<std::size_t>(backend.first_rank())];
  member_names.clear();
  for (const int member : backend.members()) member_names.push_back(fmt::format("rank {}", member));
  generation_.emplace(*this, engine);
  guarded.begin_generation(engine, member_names);
  generation_->synchronizer = run_state_->make_synchronizer(engine, nullptr);
  start_divergence_check();
  return *generation_;
}

void ScriptRun::start_divergence_check() {
  const bool has_shared_model = method.looks_ahead || node()->identical_shared_model().size > 0;
  if (!has_shared_model || backend.nodes() == 1) return;
  const DivergenceCheck::CheckedRun context{generation_->engine, settings.layout, member_names};
  generation_->divergence.emplace(context,
                                  [this](Chunk range) { return guarded.checksum_of(*node(), range); });
}

void ScriptRun::finish() {
  if (generation_->divergence && !generation_->synchronizer->has_left())
    generation_->divergence->check_model();
  backend.close_engine();
  state_ = RunStage::ended;
  generation_->synchronizer = nullptr;
  const Summary summary = run_state_->finish();
  log.close();
  if (backend.first_rank() > 0 || summary.stop_reason == StopReason::left) log.on_finish(summary);
  if (summary.stop_reason != (config_->options.endless ? StopReason::finished : StopReason::out_of_data))
    return;
  with_replica([this](Replica& replica) {
    const bool have_differed = replica.reconcile(guarded.final_weight());
    if (have_differed && method.keeps_models_equal()) {
      log.warn(
          "the replicas have applied the same gradients, but their weights differed at the end and have been "
          "merged. Unless their optimizers round stochastically or have different states, test the machines");
    }
  });
}

// Runs `body` before or after the run, on a separate engine.
void ScriptRun::with_replica(const std::function<void(Replica&)>& body) {
  try {
    body(generation_.emplace(*this, backend.open_engine()).replica);
    backend.close_engine();
  } catch (...) {
    backend.abandon_engine(nullptr);
  }
}

void ScriptRun::poll_interrupt() {
  if (settings.interrupted && settings.interrupted())
    backend.interrupt("its training script was interrupted");
}

void ScriptRun::keep_average() {
  if (!is_connected() || !generation_->own_model) return;
  node()->clear_drift();
  generation_->own_model.reset();
}

void ScriptRun::throw_if_failed() const {
  if (failure_) std::rethrow_exception(failure_);
}

std::string ScriptRun::exited_early() const {
  return fmt::format(
      "rank {} exited or closed its session without calling end(). If it failed, see its output. If it only "
      "ran out of data, call end() there, which joins the remaining collectives",
      member_);
}

}  // namespace tacit
