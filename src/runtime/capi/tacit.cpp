// Implements the C API on top of ExternalLoop.
#include "tacit/tacit.h"

#include <unistd.h>

#include <cstdlib>
#include <exception>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <optional>
#include <sstream>
#include <string>
#include <type_traits>
#include <utility>

#include "base/error.h"
#include "base/scope_exit.h"
#include "base/text.h"
#include "capi/bound_tensors.h"
#include "capi/job.h"
#include "capi/record.h"
#include "capi/status.h"
#include "files/host.h"
#include "files/json.h"
#include "private_api/session.h"
#include "session/script_calls.h"

struct tacit_session {
  std::optional<tacit::tcp::JobGroup> group;
  std::shared_ptr<tacit::Backend> backend;
  tacit::LoopSettings settings;
  tacit::BoundStorage memory;
  bool interrupted = false;  // the interrupt callback has returned nonzero
  bool in_call = false;      // a callback may be running
  std::optional<tacit::ExternalLoop> loop;
  std::string stats;
  std::string embeddings;
  std::string segments;
  bool needs_equal_weights = false;
  bool optimizers_differ = false;
  std::int64_t min_ranks = 0;  // 0: as set by the launcher
  std::optional<double> timeout_s;
  bool optimizer_reset = false;  // by the last step
  pid_t owner = getpid();        // a forked child inherits the memory, but not the threads or peers
};

namespace {

using tacit::ErrorKind;
using tacit::ExternalLoop;
using tacit::fail;
using tacit::guarded;
using tacit::ScopeExit;

// Like `guarded`, for calls that may block. An interrupt aborts the backend, which reports a failed rank.
template <class Body>
int interruptible(const tacit_session* session, tacit_status fallback, const Body& body) {
  const int result = guarded(fallback, body);
  return result == TACIT_ERROR_PEER_LOST && session->interrupted ? TACIT_ERROR_INTERRUPTED : result;
}

// Runs `body`, which must precede tacit_start. `name` identifies the call in the error message.
template <class Body>
int before_start(tacit_session* session, const char* name, const Body& body) {
  return interruptible(session, TACIT_ERROR_INVALID_ARGUMENT, [&] {
    if (session->loop) fail<ErrorKind::call_order>("{}: the session has already been started", name);
    return body();
  });
}

bool is_inherited(const tacit_session* session) {
  return session->owner != getpid();
}

// Runs `body` on the loop of a started session.
template <class Body>
int with_loop(tacit_session* session, const Body& body, tacit_status fallback = TACIT_ERROR_OTHER) {
  return interruptible(session, fallback, [&] {
    if (is_inherited(session))
      fail<ErrorKind::call_order>("the session belongs to the parent process and cannot be used after fork");
    if (session->in_call)  // the state is inconsistent in the middle of a round
      fail<ErrorKind::call_order>(
          "a signal handler or callback cannot use the session; set a flag and act after the step");
    if (!session->loop)
      fail<ErrorKind::call_order>("the session has not been started; call tacit_start first");
    session->in_call = true;
    const ScopeExit reset([session] { session->in_call = false; });
    return body(*session->loop);
  });
}

template <class Integer>
void parse_count(const std::string& key, const std::string& value, Integer& to) {
  const auto number = tacit::parse_number<Integer>(value);
  if (!number || *number < 0) fail("{} must be a non-negative integer, got '{}'", key, value);
  to = *number;
}

void parse_flag(const std::string& key, const std::string& value, bool& to) {
  if (value != "0" && value != "1") fail("{} must be 0 or 1, got '{}'", key, value);
  to = value == "1";
}

void apply_setting(tacit_session& session, const std::string& key, const std::string& value) {
  tacit::LoopSettings& settings = session.settings;
  tacit::RunOptions& options = settings.options;
  if (key == "backend") return void(settings.backend = value);
  if (key == "output_dir") return void(options.output_dir = value);
  if (key == "embeddings") return void(session.embeddings = value);
  if (key == "segments") return void(session.segments = value);
  if (key == "resumed_step") return parse_count(key, value, settings.resumed_step.emplace());
  if (key == "min_ranks") return parse_count(key, value, session.min_ranks);
  if (key == "steps") return parse_count(key, value, options.steps);
  if (key == "log_every") return parse_count(key, value, options.log_every);
  if (key == "batch_size") return parse_count(key, value, settings.batch_size);
  if (key == "steps_per_epoch") return parse_count(key, value, settings.steps_per_epoch);
  if (constexpr std::string_view prefix = "require."; key.starts_with(prefix))
    return settings.config_entries.push_back({key.substr(prefix.size()), value});
  if (key == "state_count") return parse_count(key, value, settings.optimizer_states);
  if (key == "adaptive_optimizer") return parse_flag(key, value, settings.adaptive_optimizer);
  if (key == "equal_weights") return parse_flag(key, value, session.needs_equal_weights);
  if (key == "optimizers_differ") return parse_flag(key, value, session.optimizers_differ);
  if (key == "threads") {
    parse_count(key, value, settings.threads);
    if (settings.threads == 0) fail("threads must be at least 1, got '{}'", value);
    return;
  }
  if (key == "dense_in_storage") return parse_flag(key, value, settings.dense_in_storage);
  if (key == "guard") return parse_flag(key, value, settings.guard);
  if (key == "timeout_s") {
    const auto seconds = tacit::parse_number<double>(value);
    if (!seconds) fail("timeout_s must be a number of seconds, got '{}'", value);
    return void(session.timeout_s = seconds);
  }
  fail("unknown setting '{}'; tacit/tacit.h lists them, and those of the method belong in its name", key);
}

tacit::Layout layout_of(const tacit::BoundTensors& tensors) {
  tacit::Layout layout;
  for (const tacit::BoundTensor& tensor : tensors) layout.add(tensor.name, tensor.rows, tensor.columns);
  return layout;
}

void mark_embeddings(const std::string& names, tacit::Layout& layout) {
  std::istringstream list(names);
  for (std::string name; std::getline(list, name, '\n');) {
    const auto tensor = std::ranges::find(layout.tensors, name, &tacit::TensorInfo::name);
    if (tensor == layout.tensors.end()) fail("embeddings: there is no parameter named '{}'", name);
    tensor->is_embedding = true;
  }
}

void cut_into_segments(const std::string& starts, tacit::Layout& layout) {
  std::istringstream list(starts);
  for (std::string line; std::getline(list, line, '\n');) {
    std::size_t cut = 0;
    parse_count("segments", line, cut);
    if (cut <= (layout.cuts.empty() ? 0 : layout.cuts.back()) || cut >= layout.size())
      fail("segments: {} is out of order, or outside the model", cut);
    layout.cuts.push_back(cut);
  }
}

// The backend of the last session that ended successfully. The next session reuses its connections.
struct IdleBackend {
  pid_t owner;
  std::string spec;
  std::shared_ptr<tacit::Backend> backend;
};

// A forked child leaks its parent's instance, whose threads do not exist in the child.
IdleBackend& idle() {
  static IdleBackend* instance = nullptr;
  if (instance == nullptr || instance->owner != getpid()) instance = new IdleBackend{getpid(), {}, {}};
  return *instance;
}

void keep_idle(const tacit_session& session) {
  idle().spec = session.settings.backend;
  idle().backend = session.backend;
  // The backend must disconnect before OpenSSL's exit handler runs, which this backend may have registered.
  // Handlers run in reverse order, so register this one again each time.
  (void)std::atexit([] { idle().backend = nullptr; });
}

// Returns the rank and size set by the launcher. tacit_start reports an invalid environment.
tacit::Identity launcher_identity() {
  try {
    return tacit::resolve_identity({}, tacit::process_environment(), false);
  } catch (const std::exception&) {
    return {};
  }
}

void create_backend(tacit_session& session) {
  std::string& text = session.settings.backend;
  if (text.empty())
    text = tacit::default_backend_for(tacit::resolve_identity({}, tacit::process_environment(), false));
  tacit::ParsedSpec spec = tacit::parse_spec(text);
  if (spec.name == "sim" || spec.name == "threads")
    fail("backend: {} runs all nodes in one process, but a training script is one rank; use tcp or mpi",
         text);
  const auto set_parameter = [&](const char* name, tacit::Value value) {
    tacit::process_backends().set_argument(spec, name, std::move(value));
    text = print(spec);
  };
  if (session.min_ranks > 0) set_parameter("min_ranks", tacit::Value(session.min_ranks));
  if (session.timeout_s) set_parameter("timeout_s", tacit::Value(*session.timeout_s));
  const auto previous = std::exchange(idle().backend, nullptr);
  session.backend = previous && idle().spec == text ? previous : tacit::process_backends().make(text);
}

tacit::MethodConfig method_of(const tacit_session& session) {
  return tacit::make_method(session.settings.recipe, [](const auto&) { return nullptr; });
}

// Passes on the settings that limit the plans of `auto`.
void limit_schedule(tacit_session& session) {
  if (!session.needs_equal_weights && !session.optimizers_differ) return;
  const tacit::MethodConfig method = method_of(session);
  if (!method.schedule->adapts_to_link) {
    if (session.needs_equal_weights && !method.keeps_models_equal())
      fail("equal_weights: this method lets the ranks' weights differ; use auto, or average gradients");
    return;
  }
  tacit::ParsedSpec& spec = session.settings.recipe.schedule;
  if (session.needs_equal_weights) tacit::schedules().set_argument(spec, "blocking", tacit::Value(true));
  if (session.optimizers_differ) tacit::schedules().set_argument(spec, "gradients", tacit::Value(false));
}

void start_on_job(tacit_session& session) {
  tacit::LoopSettings& settings = session.settings;
  if (!settings.backend.empty()) fail("backend={} cannot be combined with a tacit_job", settings.backend);
  if (session.min_ranks > 0) fail("min_ranks is not supported with a tacit_job");
  settings.backend = "external";
  settings.has_job = true;
  const auto start_on = [&](std::shared_ptr<tacit::Backend> backend) {
    session.backend = std::move(backend);
    session.loop.emplace(settings, *session.backend, session.memory);
  };
  tacit::tcp::with_survivors(*session.group, session.timeout_s.value_or(1800), start_on);
}

void check_dense_in_storage(const tacit_session& session) {
  if (!session.settings.dense_in_storage) return;
  if (!session.memory.runs_operations() || !session.group)
    fail("dense_in_storage: this setting needs tacit_compute.run_operation, and a tacit_job");
  if (!method_of(session).is_dense())
    fail("dense_in_storage: this method has rounds that the storage cannot run");
}

void start(tacit_session& session) {
  constexpr const char* dtypes[] = {"float32", "float64", "float16", "bfloat16"};
  tacit::LoopSettings& settings = session.settings;
  const tacit::BoundTensors& parameters = session.memory.tensors(TACIT_PARAMETERS);
  settings.layout = layout_of(parameters);
  mark_embeddings(session.embeddings, settings.layout);
  cut_into_segments(session.segments, settings.layout);
  if (!session.segments.empty() && !(session.memory.runs_passes() && session.group))
    fail("segments: this setting needs tacit_compute.run_pass, and a tacit_job");
  settings.statistics = layout_of(session.memory.tensors(TACIT_RUNNING_MEANS));
  if (settings.layout.size() == 0) fail("no parameters are bound; call tacit_bind first");
  settings.options.endless = true;
  limit_schedule(session);
  check_dense_in_storage(session);
  for (const tacit::BoundTensor& tensor : parameters)
    settings.config_entries.push_back({"type of " + tensor.name, dtypes[tensor.dtype]});
  settings.config_entries.push_back(
      {"sharding of the parameters", fmt::format("{:016x}", tacit::fnv1a(session.segments))});
  if (session.group) return start_on_job(session);
  create_backend(session);
  session.loop.emplace(settings, *session.backend, session.memory);
}

}  // namespace

int tacit_abi(void) {
  return TACIT_ABI;
}

const char* tacit_version(void) {
  return TACIT_VERSION;
}

int tacit_add_extension(const char* name, const tacit::extension::Factory* factory) {
  return guarded(TACIT_ERROR_INVALID_ARGUMENT, [&] {
    for (const auto& names :
         {tacit::schedules().names(), tacit::topologies().names(), tacit::codecs().names()}) {
      if (std::ranges::count(names, name) > 0) fail("a built-in component already has the name '{}'", name);
    }
    if (tacit::parse_spec(name).name != name) fail("'{}' is not a plain name", name);
    tacit::add_extension(name, *factory);
  });
}

int tacit_open(const char* method, tacit_session** session) {
  *session = nullptr;
  return guarded(TACIT_ERROR_INVALID_ARGUMENT, [&] {
    auto created = std::make_unique<tacit_session>();
    created->settings.method = method != nullptr ? method : "auto";
    created->settings.recipe = tacit::load_script_recipe(created->settings.method);
    created->settings.options.steps = 0;
    *session = created.release();
  });
}

int tacit_set(tacit_session* session, const char* key, const char* value) {
  return before_start(session, key, [&] { apply_setting(*session, key, value); });
}

// NOLINTNEXTLINE(readability-function-size): the parameter list is part of the ABI
int tacit_bind(tacit_session* session, int role, int index, const tacit_tensor* tensors, size_t count) {
  return guarded(TACIT_ERROR_INVALID_ARGUMENT, [&] { session->memory.bind(role, index, {tensors, count}); });
}

int tacit_set_storage(tacit_session* session, const tacit_storage* storage) {
  return before_start(session, __func__, [&] { session->memory.set_callbacks(*storage); });
}

int tacit_set_compute(tacit_session* session, const tacit_compute* compute) {
  return before_start(session, __func__, [&] { session->memory.set_compute(*compute); });
}

int tacit_set_interrupt_callback(tacit_session* session, int (*interrupted)(void* user), void* user) {
  return before_start(session, __func__, [&] {
    session->settings.interrupted = [=] {
      if (interrupted == nullptr || interrupted(user) == 0) return false;
      session->interrupted = true;
      return true;
    };
  });
}

int tacit_start(tacit_session* session) {
  return before_start(session, __func__, [&] { start(*session); });
}

int tacit_rank(const tacit_session* session) {
  return session->loop ? session->loop->rank() : launcher_identity().rank;
}

int tacit_size(const tacit_session* session) {
  return session->loop ? session->loop->size() : launcher_identity().size;
}

int tacit_generation(const tacit_session* session) {
  return session->loop ? static_cast<int>(session->loop->run().membership.generation) : 1;
}

int tacit_method_flags(const tacit_session* session) {
  return guarded(TACIT_ERROR_INVALID_ARGUMENT, [&] {
    const tacit::MethodConfig method = method_of(*session);
    const tacit::Horizon known{.steps_per_epoch = session->settings.steps_per_epoch};
    return (method.looks_ahead ? TACIT_METHOD_LOOKAHEAD : 0) |
           (method.reads_gradients() ? TACIT_METHOD_GRADIENTS : 0) |
           (method.schedule->wants_loss ? TACIT_METHOD_LOSS : 0) |
           (method.optimizer_state != tacit::OptimizerStatePolicy::keep ? TACIT_METHOD_OPTIMIZER_STATE : 0) |
           (method.schedule->depends_on_run_length(known) ? TACIT_METHOD_RUN_LENGTH : 0) |
           (method.schedule->adapts_to_link || method.keeps_models_equal() ? TACIT_METHOD_EQUAL_WEIGHTS : 0) |
           (method.is_dense() ? TACIT_METHOD_DENSE : 0);
  });
}

int tacit_step_flags(const tacit_session* session) {
  if (!session->loop) return 0;
  const tacit::StepEvents& events = session->loop->run().events;
  return (events.has_new_gradients ? TACIT_STEP_NEW_GRADIENTS : 0) |
         (events.was_restored ? TACIT_STEP_RESTORED : 0) |
         (events.all_finite ? 0 : TACIT_STEP_GRADIENT_EXCLUDED) |
         (session->optimizer_reset ? TACIT_STEP_OPTIMIZER_RESET : 0);
}

int tacit_stats(tacit_session* session, const char** json) {
  *json = nullptr;
  return with_loop(session, [&](ExternalLoop& loop) {
    const tacit::Summary& summary = loop.summary();
    auto document = tacit::to_json_value(summary);
    document["warnings"] = summary.info.warnings;
    if (tacit::Node* node = loop.run().node();
        node != nullptr && loop.run().method.schedule->adapts_to_link) {
      document["plan"] = {{"period", node->period()},
                          {"bits", node->message_plan().bits},
                          {"step_ratio", node->forecast().steps},
                          {"all_reduce_steps", node->forecast().all_reduce_steps}};
    }
    session->stats = tacit::dump_json(document);
    *json = session->stats.c_str();
  });
}

int tacit_progress(tacit_session* session, tacit_record* record) {
  return with_loop(session, [&](ExternalLoop& loop) { *record = tacit::to_c_record(loop.progress()); });
}

int tacit_warning_count(const tacit_session* session) {
  return session->loop ? static_cast<int>(session->loop->summary().info.warnings.size()) : 0;
}

const char* tacit_warning(const tacit_session* session, int index) {
  if (index < 0 || index >= tacit_warning_count(session)) return nullptr;
  return session->loop->summary().info.warnings[static_cast<std::size_t>(index)].c_str();
}

int tacit_begin_step(tacit_session* session, double loss, double lr, int valid) {
  return with_loop(session, [&](ExternalLoop& loop) {
    session->optimizer_reset = false;
    return loop.begin_step({lr, loss, valid != 0}) ? TACIT_UPDATE_APPLY : TACIT_UPDATE_SKIP;
  });
}

int tacit_end_step(tacit_session* session) {
  return with_loop(session, [&](ExternalLoop& loop) { session->optimizer_reset = loop.end_step(); });
}

int tacit_reserve_link(tacit_session* session, double fraction) {
  return with_loop(session, [&](ExternalLoop& loop) { loop.reserve_link(fraction); });
}

int tacit_length_ratio(tacit_session* session, double* ratio) {
  return with_loop(session, [&](ExternalLoop& loop) {
    const tacit::Node* node = loop.run().node();
    *ratio = node != nullptr ? node->length_ratio() : 1;
  });
}

int tacit_forget_checksums(tacit_session* session) {
  return with_loop(session, [](ExternalLoop& loop) {
    if (auto& divergence = loop.run().connect().divergence) divergence->forget();
  });
}

int tacit_set_step_time(tacit_session* session, double seconds) {
  return with_loop(session, [&](ExternalLoop& loop) { loop.set_step_time(seconds); });
}

int tacit_set_timeout(tacit_session* session, double seconds) {
  const auto set = [&](ExternalLoop& loop) { loop.set_timeout(seconds); };
  return with_loop(session, set, TACIT_ERROR_INVALID_ARGUMENT);
}

int tacit_set_lr(tacit_session* session, double lr) {
  return with_loop(session, [&](ExternalLoop& loop) { loop.set_lr(lr); });
}

int tacit_set_weight_decay(tacit_session* session, const double* decays, size_t count) {
  const auto set = [&](ExternalLoop& loop) { loop.set_weight_decays({decays, count}); };
  return with_loop(session, set, TACIT_ERROR_INVALID_ARGUMENT);
}

int tacit_average_model(tacit_session* session) {
  return with_loop(session, [](ExternalLoop& loop) { tacit::script::average(loop); });
}

int tacit_restore_model(tacit_session* session) {
  return with_loop(session, [](ExternalLoop& loop) { tacit::script::restore(loop); });
}

int tacit_save(tacit_session* session, const char* path) {
  return with_loop(
      session, [&](ExternalLoop& loop) { tacit::script::save(loop, path); }, TACIT_ERROR_IO);
}

int tacit_load(tacit_session* session, const char* path) {
  return with_loop(
      session, [&](ExternalLoop& loop) { return tacit::script::load(loop, path) ? 1 : 0; }, TACIT_ERROR_IO);
}

int tacit_end(tacit_session* session) {
  return with_loop(session, [&](ExternalLoop& loop) {
    loop.end();
    // A backend on the caller's job must not outlive it, so it cannot wait for another session.
    if (session->settings.has_job) session->backend = nullptr;
    if (session->backend) keep_idle(*session);
  });
}

int tacit_request_leave(tacit_session* session) {
  return with_loop(session, [&](ExternalLoop& loop) {
    if (!loop.request_leave()) return 0;
    session->backend = nullptr;  // disconnects, which notifies the other ranks
    return 1;
  });
}

int tacit_exit_barrier(tacit_session* session, double timeout_s) {
  return with_loop(session, [&](ExternalLoop& loop) { tacit::script::exit_barrier(loop, timeout_s); });
}

void tacit_close(tacit_session* session) {
  if (session == nullptr || is_inherited(session)) return;
  if (session->group && session->backend) session->backend->interrupt("its session has been closed");
  delete session;
}

int tacit_set_job(tacit_session* session, tacit_job* job, const int* ranks, size_t count) {
  return before_start(session, __func__, [&] { session->group = job->make_group({ranks, ranks + count}); });
}
