// The start and end of an ExternalLoop's run, and the calls that a script makes between steps.
#include <algorithm>
#include <array>
#include <utility>

#include "base/error.h"
#include "base/key.h"
#include "base/scope_exit.h"
#include "base/system.h"
#include "base/text.h"
#include "method/node_buffers.h"
#include "session/external_loop.h"
#include "session/state_file.h"

namespace tacit {
namespace {

// Returns the settings that must be equal on all processes before the model is broadcast.
std::vector<ConfigEntry> config_entries(const LoopSettings& settings) {
  std::vector<ConfigEntry> entries = settings.config_entries;
  entries.push_back({"guard", fmt::format("{}", settings.guard)});
  entries.push_back({"adaptive_optimizer", fmt::format("{}", settings.adaptive_optimizer)});
  entries.push_back({"tensors", fmt::format("{}", settings.layout.tensors.size())});
  for (const TensorInfo& tensor : settings.layout.tensors) {
    entries.push_back({"shape of " + tensor.name, fmt::format("{}x{}", tensor.rows, tensor.cols)});
  }
  return entries;
}

std::int64_t hash_of_shapes(const LoopSettings& settings) {
  Key key(settings.statistics.size());
  for (const TensorInfo& tensor : settings.layout.tensors) key = key.at(tensor.rows).at(tensor.cols);
  return static_cast<std::int64_t>(key.bits());
}

// Fills in the defaults for a script, which need not know its number of steps.
void resolve_length(RunOptions& options, const RunConfig& run) {
  constexpr long unbounded_steps = 1'000'000'000'000, default_log_every = 100;
  if (options.output_dir.empty() && options.log_every == 0) options.log_every = RunOptions::never;
  const bool needs_length =
      run.method.schedule->depends_on_run_length({0, run.model.steps_per_epoch, run.backend.nodes()});
  // Sites may stop after different numbers of steps, so they must agree on it only if that matters.
  if (options.steps > 0 && (needs_length || !run.method.connects_sites())) return;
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

ExternalLoop::ExternalLoop(const LoopSettings& settings, Backend& backend, ModelStorage& storage)
    : settings_(settings),
      backend_(dynamic_cast<ProcessBackend&>(backend)),
      storage_(storage),
      method_(make_method(settings.recipe,
                          [this](const Recipe& recipe) {
                            return std::make_unique<ScriptOptimizer>(settings_, progress_, recipe);
                          })),
      published_{backend.first_rank(), backend.nodes(), 1},
      member_(backend.first_rank()) {
  if (method_.lr_scale != LrScale::none)
    fail("lr_scale: the training script sets the learning rate; scale it there and remove `lr_scale`");
  if (backend_.connects_sites()) method_.connect_sites();
  try_on_engine([this] { start_run(); });
  run_until_script();
}

ExternalLoop::~ExternalLoop() {
  try {
    if (stage_ == Stage::round_started) run_until_script();  // the other ranks need this step's round
    if (stage_ == Stage::ended) return;
    if (method_.connects_sites()) backend_.interrupt("it has left the job");  // which is not a failure
    try_on_engine([this] { throw Error(exited_early()); });
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the other ranks have been notified
  }
}

void ExternalLoop::start_run() {
  if (!backend_.is_joining()) {
    collectives_.rendezvous(config_entries(settings_));
    with_replica([this] { replica_->broadcast(0); });
  }
  guarded_.create_shared_state();
  transfers_.set_site(transfer_site());
  if (backend_.is_joining() && method_.connects_sites()) backend_.set_has_model(model_step_ > 0);
  if (backend_.is_joining() && guarded_.shared_state() != nullptr) transfers_.download(settings_);
  const ModelInfo model{TaskTraits{settings_.layout},
                        {settings_.statistics, 0},
                        settings_.batch_size,
                        settings_.steps_per_epoch,
                        false,
                        settings_.model_step,
                        method_.connects_sites() ? settings_.resumed_step.value_or(0) : 0};
  RunConfig& config = config_.emplace(method_, backend_, model);
  config.info.name = settings_.method;
  config.info.task = "program";
  config.info.backend = settings_.backend;
  config.storage = &guarded_;
  config.config_entries = config_entries(settings_);  // for ranks that join later
  RunOptions options = settings_.options;
  resolve_length(options, config);
  config.set_options(options);
  const auto start_time = std::filesystem::file_time_type::clock::now();
  const bool starts_as_primary = backend_.first_rank() == 0;
  const auto make_sinks = [=, this, directory = options.output_dir]() {
    const bool takes_over = !starts_as_primary && !directory.empty();
    return log_.open(directory,
                     takes_over ? last_logged_step(directory, start_time) : settings_.resumed_step);
  };
  run_.emplace(config, make_sinks, stop_);
}

TransferSite ExternalLoop::transfer_site() {
  Recipe recipe = settings_.recipe;
  recipe.description.clear();
  Key key = Key(fnv1a(print(recipe))).at(guarded_.runs_passes() ? 1 : 0);
  for (const auto& [name, value] : config_entries(settings_)) key = key.at(fnv1a(name)).at(fnv1a(value));
  return {guarded_.shared_state(), key.bits(), monotonic_seconds};
}

void ExternalLoop::finish_run() {
  std::list<ModelUpload> uploads = transfers_.take_uploads();
  backend_.close_engine();
  has_engine_ = false;
  model_step_ = synchronizer_->node().model_step();
  synchronizer_ = nullptr;
  stage_ = Stage::ended;
  const Summary summary = run_->finish();
  log_.close();
  if (backend_.first_rank() > 0 || summary.stop_reason == StopReason::left) log_.on_finish(summary);
  if (summary.stop_reason != (config_->options.endless ? StopReason::finished : StopReason::out_of_data))
    return;
  with_replica([this] {
    const bool have_differed = replica_->reconcile(guarded_.final_weight());
    if (have_differed && method_.keeps_models_equal()) {
      log_.warn(
          "the replicas have applied the same gradients, but their weights differed at the end and have been "
          "merged. Unless their optimizers round stochastically or have different states, test the machines");
    }
    if (!method_.connects_sites()) return;
    // The empty steps since the last site has ended do not count.
    const auto steps = replica_->all_gather(std::array{static_cast<double>(progress_.final_step())});
    progress_.set_step(std::lround(std::ranges::max(steps)[0]));
  });
  for (ModelUpload& upload : uploads) upload.report_end_of_job();
}

// Runs `body` before or after the run, with `replica_` on a separate engine.
void ExternalLoop::with_replica(const std::function<void()>& body) {
  try {
    Engine& engine = backend_.open_engine();
    replica_.emplace(storage_, engine, settings_.layout.size(), settings_.statistics.size());
    body();
    backend_.close_engine();
  } catch (...) {
    backend_.abandon_engine(nullptr);
  }
}

// Runs `call`, and repeats it if a membership change interrupts it. Its errors do not end the run.
void ExternalLoop::call_between_steps(const char* operation, const std::function<void()>& call) {
  if (stage_ != Stage::between_steps) {
    fail<ErrorKind::call_order>("cannot {} {}; do that between steps, before end()", operation,
                                stage_ == Stage::ended ? "after the run has ended" : "during a step");
  }
  std::exception_ptr error;
  const auto action = [&] {
    try {
      call();
    } catch (const MembershipChanged&) {
      throw;
    } catch (...) {
      error = std::current_exception();
    }
  };
  while (stage_ != Stage::ended && !try_on_engine(action)) run_until_script();
  if (error) std::rethrow_exception(error);
}

void ExternalLoop::expect_all_ranks(const std::string& call, const CollectiveMonitor::Limit& limit) {
  const auto sum = [this](std::span<double> values) { replica_->all_reduce({}, values); };
  collectives_.expect_all_ranks(call, progress_.script_step(), sum, limit);
}

void ExternalLoop::expect_no_gradients() const {
  if (!ready_gradients_.empty())
    fail<ErrorKind::call_order>(
        "gradients of the next step may have been sent already; call this after the step");
}

void ExternalLoop::save(const std::filesystem::path& file) {
  const StateVisitor save = [this](Archive& archive) {
    guarded_.substitute(own_model_ ? &*own_model_ : nullptr);
    const ScopeExit reset([this] { guarded_.substitute(nullptr); });
    int rank = engine_->rank(), size = engine_->size();
    archive.scalar("rank", rank);
    archive.scalar("ranks", size);
    std::int64_t shapes = hash_of_shapes(settings_);
    archive.scalar("shapes", shapes);
    synchronizer_->serialize(archive);
  };
  call_between_steps("save the state", [&] { write_state(file, save); });
}

bool ExternalLoop::vote_to_load(const LoadVote& own) {
  enum Field : std::size_t { readable, foreign, step };
  expect_all_ranks("loading a state");
  const auto own_step = static_cast<double>(own.step);
  const auto votes =
      replica_->all_gather(std::array{own.is_readable ? 1.0 : 0.0, own.is_foreign ? 1.0 : 0.0, own_step});
  const auto member = [&](auto vote) {
    return backend_.members()[static_cast<std::size_t>(vote - votes.begin())];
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

// No rank changes its state unless all ranks could read theirs. A later error ends the run.
bool ExternalLoop::load(const std::filesystem::path& file) {
  expect_no_gradients();
  if (guarded_.shared_state() != nullptr)
    fail<ErrorKind::call_order>("a site resumes from its shared model; load that before it starts");
  bool has_voted = false, is_partly_loaded = false, is_foreign = false;
  const StateVisitor load = [&](Archive& archive) {
    int rank = 0, size = 0;
    std::int64_t step = 0, shapes = 0;
    archive.scalar("rank", rank);
    archive.scalar("ranks", size);
    archive.scalar("step", step);
    archive.scalar("shapes", shapes);
    if (progress_.is_behind()) return;  // the other ranks' state is newer
    synchronizer_->check_recipe(archive);
    if (shapes != hash_of_shapes(settings_)) fail("the state was saved for a model with different shapes");
    has_voted = true;
    is_foreign = vote_to_load({true, rank != engine_->rank() || size != engine_->size(), step});
    is_partly_loaded = true;
    engine_->rewind();
    // The rank-specific parts of another rank's state are reset.
    ForeignRankArchive others(archive);
    synchronizer_->serialize(is_foreign ? others : archive);
    if (Node& node = synchronizer_->node(); is_foreign && node.shared_model().size > 0) {
      // The saved parameters contain a share of the residual, which has just been reset.
      storage_.put(Role::parameters, 0, node.shared_model());
      node.drop_lookahead();
    }
    own_model_.reset();
  };
  std::string fatal_error;
  call_between_steps("load a state", [&] {
    try {
      read_state(file, load);
      progress_.mark_loaded();
    } catch (const MembershipChanged&) {
      fail("the membership changed while loading the state; load it again on all ranks");
    } catch (const std::exception& error) {
      if (!has_voted && !progress_.is_behind()) vote_to_load({});
      if (!is_partly_loaded) throw;
      fatal_error = error.what();
    }
  });
  if (fatal_error.empty()) return is_foreign;
  return try_on_engine([&] {
    fail<ErrorKind::other>("the state was loaded only in part, so training cannot continue: {}", fatal_error);
  });
}

// Does nothing after end(), when all ranks hold the average, or after this rank has left the job.
void ExternalLoop::average() {
  expect_no_gradients();
  if (stage_ == Stage::ended && !failure_) return;
  call_between_steps("average the model", [&] {
    // With a shared model, only running statistics differ between ranks.
    const bool communicates = !progress_.skips_average() && !method_.connects_sites() &&
                              (!method_.looks_ahead || settings_.statistics.size() > 0);
    if (communicates) expect_all_ranks("averaging the model");
    Node& node = synchronizer_->node();
    const Replica::Snapshot own = own_model_ ? *own_model_ : replica_->snapshot(node.spare_buffer());
    try {
      if (communicates && !method_.looks_ahead) replica_->average_parameters(node.chunks());
      if (communicates) replica_->average_statistics();
    } catch (...) {
      replica_->restore(own);
      throw;
    }
    own_model_ = own;
    progress_.count_average();
    if (node.shared_model().size > 0) storage_.put(Role::parameters, 0, node.shared_model());
  });
}

void ExternalLoop::copy_shared_model(Buffer to) {
  if (!method_.connects_sites()) fail<ErrorKind::call_order>("only a site can copy the shared model");
  if (to.size != settings_.layout.size())
    fail<ErrorKind::invalid_argument>("the model has {} parameters, not {}", settings_.layout.size(),
                                      to.size);
  call_between_steps("copy the shared model", [&] {
    const Buffer shared = synchronizer_->node().delayed_model();
    shared.size > 0 ? ops::copy(shared, to) : storage_.fetch(Role::parameters, 0, to);
  });
}

void ExternalLoop::restore() {
  if (stage_ == Stage::ended && !failure_) return;
  call_between_steps("restore the model", [&] {
    if (!progress_.has_averaged())
      fail<ErrorKind::call_order>("restore: the model has not been averaged, so there is nothing to restore");
    if (own_model_) replica_->restore(*own_model_);  // unless a step, a load or a resync has replaced it
    own_model_.reset();
  });
}

void ExternalLoop::exit_barrier(double timeout_s) {
  call_between_steps("wait for the other ranks to exit", [&] {
    expect_all_ranks("exit", {timeout_s, exited_early()});
  });
}

std::string ExternalLoop::exited_early() const {
  return fmt::format(
      "rank {} exited or closed its session without calling end(). If it failed, see its output. If it only "
      "ran out of data, call end() there, which joins the remaining collectives",
      member_);
}

}  // namespace tacit
