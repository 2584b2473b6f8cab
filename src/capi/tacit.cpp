// The C face of the library: sessions of programs that train by themselves.
#include "tacit/tacit.h"

#include <unistd.h>

#include <cstdlib>
#include <exception>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <utility>

#include "base/error.h"
#include "base/text.h"
#include "capi/bound_tensors.h"
#include "capi/program_world.h"
#include "method/adjust.h"
#include "report/report.h"
#include "session/external_loop.h"
#include "session/host.h"
#include "session/json.h"

struct tacit_session {
  std::shared_ptr<tacit::World> world;
  tacit::LoopSettings settings;
  tacit::ProgramMemory memory;
  std::optional<tacit::ExternalLoop> loop;
  std::string news;
  std::int64_t least = 0;  // processes that go on without others; 0: as the launcher says
  std::optional<double> timeout_s;
  bool has_network = false;  // of the program's own, which nobody else goes on with
  pid_t owner = getpid();    // a process that is forked from it has the memory, but neither threads nor peers
};

namespace {

using tacit::fail;

thread_local std::string last_error;

// Nothing is thrown through C.
template <class Result, class Body>
Result guarded(Result failed, const Body& body) {
  try {
    return body();
  } catch (const std::exception& error) {
    last_error = error.what();
    return failed;
  }
}

// 0 where it has been done.
template <class Body>
int done(const Body& body) {
  return guarded(-1, [&] {
    body();
    return 0;
  });
}

bool inherited(const tacit_session* session) {
  return session->owner != getpid();
}

tacit::ExternalLoop& started(tacit_session* session) {
  if (inherited(session)) fail("the session belongs to the process that this one was forked from");
  if (!session->loop) fail("the session has not been started; call tacit_start first");
  return *session->loop;
}

// Whole numbers of at least 0.
template <class Number>
void read_number(const std::string& key, const std::string& value, Number& to) {
  const auto number = tacit::number_in<Number>(value);
  if (!number || *number < 0) fail("{}: a whole number of at least 0 is wanted, got '{}'", key, value);
  to = *number;
}

void read_flag(const std::string& key, const std::string& value, bool& to) {
  if (value != "0" && value != "1") fail("{} must be 0 or 1, got '{}'", key, value);
  to = value == "1";
}

void set(tacit_session& session, const std::string& key, const std::string& value) {
  tacit::LoopSettings& settings = session.settings;
  tacit::RunOptions& options = settings.options;
  if (key == "world") return void(settings.world = value);
  if (key == "folder") return void(options.folder = value);
  if (key == "resume") return void(options.resume = value);
  if (key == "least") return read_number(key, value, session.least);
  if (key == "steps") return read_number(key, value, options.steps);
  if (key == "sample") return read_number(key, value, options.sample);
  if (key == "save") return read_number(key, value, options.save);
  if (key == "keep") return read_number(key, value, options.keep);
  if (key == "batch") return read_number(key, value, settings.batch);
  if (key == "epoch") return read_number(key, value, settings.epoch);
  if (key == "state") return read_number(key, value, settings.state);
  if (key == "guard") return read_flag(key, value, settings.guard);
  if (key == "average_in_backward") return read_flag(key, value, settings.average_in_backward);
  if (key == "timeout_s") {
    session.timeout_s = tacit::number_in<double>(value);
    if (!session.timeout_s) fail("timeout_s must be a number of seconds, got '{}'", value);
    return;
  }
  tacit::set(settings.recipe, key, value);
}

tacit::Layout layout_of(const tacit::BoundTensors& tensors) {
  tacit::Layout layout;
  for (const tacit::BoundTensor& tensor : tensors) {
    layout.add(tensor.name, tensor.rows, tensor.columns);
    layout.parts.back().table = tensor.name.find("embed") != std::string::npos;
  }
  return layout;
}

// What a session that has ended well leaves for the next one of this process: its connections.
struct Idle {
  pid_t owner;
  std::string spelling;
  std::shared_ptr<tacit::World> world;
};

// That of a process from which this one was forked is left as it is: its threads are not here.
Idle& idle() {
  static Idle* one = nullptr;
  if (one == nullptr || one->owner != getpid()) one = new Idle{getpid(), {}, {}};
  return *one;
}

void keep_idle(const tacit_session& session) {
  idle().spelling = session.settings.world;
  idle().world = session.world;
  // Registered only now, and each time: it is to say goodbye before OpenSSL ends itself, which may have begun
  // with this very world.
  (void)std::atexit([] { idle().world = nullptr; });
}

// Before the start; what is wrong is said there.
tacit::Identity launched() {
  return guarded(tacit::Identity{}, [] { return tacit::identify({}, tacit::process_environment(), false); });
}

void choose_world(tacit_session& session) {
  std::string& world = session.settings.world;
  if (session.has_network) {
    if (!world.empty()) fail("world: {} cannot be had beside a network that the program lends", world);
    if (session.least > 0) {
      fail(
          "least: over a process group of the program's own all end where one is lost; leave `group` out, or "
          "`least`");
    }
    if (session.timeout_s)
      fail("timeout_s has no effect with a process group; pass `timeout` to init_process_group or new_group");
    world = "program";
    return;
  }
  if (session.world) return;  // it has been asked whether it joins
  if (world.empty()) world = tacit::launched_world();
  const auto set_parameter = [&](const char* name, tacit::Value value) {
    tacit::Spelled spec = tacit::parse_spelled(world);
    tacit::set_in_world(spec, name, std::move(value));
    world = print(spec);
  };
  if (session.least > 0) set_parameter("least", tacit::Value(session.least));
  if (session.timeout_s) set_parameter("timeout_s", tacit::Value(*session.timeout_s));
  const auto left = std::exchange(idle().world, nullptr);
  session.world = left && idle().spelling == world ? left : tacit::worlds().make(world);
}

void start(tacit_session& session) {
  constexpr const char* types[] = {"float32", "float64", "float16", "bfloat16"};
  tacit::LoopSettings& settings = session.settings;
  if (session.loop) fail("the session has been started before; open another one");
  const tacit::BoundTensors& parameters = session.memory.tensors(TACIT_PARAMETERS);
  settings.layout = layout_of(parameters);
  settings.statistics = layout_of(session.memory.tensors(TACIT_MEANS));
  settings.facts.clear();
  for (const tacit::BoundTensor& one : parameters)
    settings.facts.push_back({"type of " + one.name, types[one.type]});
  if (settings.layout.size() == 0) fail("no parameters are bound; call tacit_bind first");
  settings.options.endless = true;
  choose_world(session);
  session.loop.emplace(settings, *session.world, session.memory);
}

}  // namespace

int tacit_abi(void) {
  return TACIT_ABI;
}

const char* tacit_version(void) {
  return TACIT_VERSION;
}

const char* tacit_error(void) {
  return last_error.c_str();
}

tacit_session* tacit_open(const char* recipe) {
  return guarded<tacit_session*>(nullptr, [&] {
    auto session = std::make_unique<tacit_session>();
    const std::string text = recipe;
    const bool is_toml = tacit::is_recipe_text(text);
    session->settings.method = is_toml ? "recipe" : text;
    session->settings.recipe = is_toml ? tacit::parse_recipe(text) : tacit::load_recipe(text);
    session->settings.options.steps = 0;
    return session.release();
  });
}

int tacit_set(tacit_session* session, const char* key, const char* value) {
  return done([&] {
    if (session->loop) fail("{}: the session has been started; set it before", key);
    set(*session, key, value);
  });
}

// NOLINTNEXTLINE(readability-function-size): programs have been compiled against it
int tacit_bind(tacit_session* session, int role, int number, const tacit_tensor* tensors, size_t count) {
  return done([&] { session->memory.bind(role, number, {tensors, count}); });
}

int tacit_lend_home(tacit_session* session, const tacit_home* home) {
  return done([&] { session->memory.reach_through(*home); });
}

int tacit_lend_network(tacit_session* session, const tacit_network* network, const tacit_device* device) {
  return done([&] {
    session->world = std::make_shared<tacit::ProgramWorld>(*network, device);
    session->has_network = true;
  });
}

int tacit_heed(tacit_session* session, int (*interrupted)(void* user), void* user) {
  return done([&] {
    if (session->loop) fail("the session has been started; say before what it is to heed");
    session->settings.interrupted = [=] { return interrupted(user) != 0; };
  });
}

int tacit_joins(tacit_session* session) {
  return guarded(-1, [&] {
    if (idle().world || session->has_network) return 0;  // it has trained with them before, or cannot join
    choose_world(*session);
    return session->world->joins() ? 1 : 0;
  });
}

int tacit_start(tacit_session* session) {
  return done([&] { start(*session); });
}

int tacit_rank(const tacit_session* session) {
  return session->loop ? session->loop->rank() : launched().rank;
}

int tacit_size(const tacit_session* session) {
  return session->loop ? session->loop->size() : launched().size;
}

int tacit_generation(const tacit_session* session) {
  return session->loop ? static_cast<int>(session->loop->generation()) : 1;
}

int tacit_wants(const tacit_session* session, int role) {
  if (role == TACIT_PARAMETERS) return 1;
  if (!session->loop) return 0;
  if (role == TACIT_STATE) return session->loop->wants_state();
  if (role == TACIT_LOSS) return session->loop->wants_loss() ? 1 : 0;
  if (role != TACIT_GRADIENTS || !session->loop->wants_gradients()) return 0;
  if (session->loop->averages_gradients()) return 3;
  return session->loop->shares_gradients_only() ? 2 : 1;
}

int tacit_begin_step(tacit_session* session, double loss, double rate) {
  return tacit_begin_step_if(session, loss, rate, rate > 0);
}

int tacit_mark(tacit_session* session, double mark) {
  return done([&] { started(session).mark(mark); });
}

int tacit_gradient_done(tacit_session* session, size_t tensor, void* data) {
  return done([&] {
    if (session->memory.move_gradient(tensor, data)) started(session).complete_gradient(tensor);
  });
}

int tacit_average_gradients(tacit_session* session, int status, unsigned char* present) {
  return guarded(-1, [&] {
    if (status < TACIT_GRADIENT_NORMAL || status > TACIT_GRADIENT_NOT_FINITE)
      fail("{} is not a tacit_gradient_status", status);
    const std::span flags(present, present == nullptr ? 0 : session->settings.layout.parts.size());
    return started(session).average_gradients(static_cast<tacit::GradientStatus>(status), flags) ? 1 : 0;
  });
}

int tacit_replace_model(tacit_session* session, int changed) {
  return done([&] { started(session).replace_model(changed != 0); });
}

int tacit_step_flags(const tacit_session* session) {
  if (!session->loop) return 0;
  return (session->loop->has_new_gradients() ? TACIT_STEP_NEW_GRADIENTS : 0) |
         (session->loop->was_restored() ? TACIT_STEP_RESTORED : 0);
}

int tacit_begin_step_if(tacit_session* session, double loss, double rate, int usable) {
  return guarded(-1, [&] {
    tacit::ExternalLoop& loop = started(session);
    if (!loop.begin_step({rate, loss, usable != 0})) return 0;
    return loop.all_finite() ? 1 : 2;
  });
}

int tacit_end_step(tacit_session* session) {
  return guarded(-1, [&] { return started(session).end_step() ? 1 : 0; });
}

int tacit_leave_step(tacit_session* session) {
  return done([&] { started(session).leave_step(); });
}

int tacit_average(tacit_session* session) {
  return done([&] { started(session).average(); });
}

int tacit_restore(tacit_session* session) {
  return done([&] { started(session).restore(); });
}

int tacit_save(tacit_session* session, const char* path) {
  return done([&] { started(session).save(path); });
}

int tacit_load(tacit_session* session, const char* path) {
  return done([&] { started(session).load(path); });
}

const char* tacit_news(tacit_session* session) {
  return guarded<const char*>(nullptr, [&] {
    const tacit::Summary summary = started(session).news();
    auto document = tacit::json_of(summary);
    document["warnings"] = summary.info.warnings;
    session->news = tacit::text_of(document);
    return session->news.c_str();
  });
}

int tacit_warnings(const tacit_session* session) {
  return session->loop ? static_cast<int>(session->loop->warnings()) : 0;
}

int tacit_end(tacit_session* session) {
  return done([&] {
    started(session).end();
    if (!session->has_network && session->world) keep_idle(*session);
    const auto& folder = session->settings.options.folder;
    if (session->loop->rank() == 0 && !folder.empty()) tacit::write_report({folder}, folder / "report.html");
  });
}

int tacit_meet_at_exit(tacit_session* session, double timeout_s) {
  return done([&] { started(session).meet_at_exit(timeout_s); });
}

int tacit_leave(tacit_session* session) {
  return guarded(-1, [&] {
    const bool left = started(session).leave();
    if (left) session->world = nullptr;  // the others hear of it now
    return left ? 1 : 0;
  });
}

void tacit_close(tacit_session* session) {
  if (!inherited(session)) delete session;
}
