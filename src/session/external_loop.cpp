#include "session/external_loop.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <chrono>
#include <cmath>
#include <utility>

#include "base/error.h"
#include "base/key.h"
#include "method/node_buffers.h"
#include "session/checkpoint.h"
#include "session/measurement.h"
#include "session/run_folder.h"

namespace tacit {
namespace {

// Programs train as long as they like.
void settle_length(RunOptions& options, const Run& run) {
  constexpr long unknown_steps = 1'000'000'000'000, usual_sample = 100;
  if (options.folder.empty() && options.sample == 0)
    options.sample = RunOptions::never;  // nobody would see it
  if (options.steps > 0) return;
  if (run.method.schedule->follows_length({0, run.work.steps_per_epoch(), run.world.nodes()}))
    fail("steps: {} wants to know how many there will be; say so with steps=..., where the recipe is named",
         print(run.method.recipe.schedule));
  options.endless = true;
  options.steps = unknown_steps;
  if (options.sample == 0) options.sample = usual_sample;
}

// The step from which the run goes on in the folder that it has begun in.
std::optional<long> settle_resume(RunOptions& options, World& world) {
  const std::filesystem::path& folder = options.folder;
  if (world.joins()) {  // the others know
    options.resume.clear();
    return std::nullopt;
  }
  if (options.resume == "auto" && folder.empty())
    fail("resume: auto needs folder=..., that of the run to go on with");
  const std::optional<Checkpoint> from = resumed_checkpoint(world, options.resume, folder);
  options.resume = from ? from->folder : "";
  if (folder.empty()) return std::nullopt;
  const bool in_place = from && from->is_of(folder);
  if (in_place) forget_later(*from);
  if (!in_place && newest_checkpoint(folder)) {
    fail("folder: {} holds checkpoints of another run; go on with it by resume=auto, or choose another one",
         folder.string());
  }
  given_folder(folder, Earlier::go_on);
  return in_place ? std::optional(from->step) : std::nullopt;
}

constexpr long compared_batches = 8;
constexpr int most_compared = 4096;  // ranks

// Of ranks that have seen the same batches so far; empty where all differ. 0: it has no marks.
std::string warning_of_batches(std::span<const double> marks) {
  std::vector<std::size_t> alike;
  for (std::size_t rank = 0; rank < marks.size(); ++rank) {
    if (marks[rank] != 0 && std::count(marks.begin(), marks.end(), marks[rank]) > 1) alike.push_back(rank);
  }
  if (alike.empty()) return "";
  return fmt::format(
      "ranks {} train on the same batches, so that most of their work is in vain: give each its own data. "
      "With PyTorch: DataLoader(data, batch_size, sampler=tacit.torch.Sampler(data))",
      fmt::join(alike, ", "));
}

// Names and shapes, which all processes must hold alike.
std::vector<Fact> facts_of(const LoopSettings& settings) {
  std::vector<Fact> facts = settings.facts;
  facts.push_back({"guard", fmt::format("{}", settings.guard)});
  facts.push_back({"average_in_backward", fmt::format("{}", settings.average_in_backward)});
  facts.push_back({"tensors", fmt::format("{}", settings.layout.parts.size())});
  for (const Part& part : settings.layout.parts) {
    facts.push_back({"shape of " + part.name, fmt::format("{}x{}", part.rows, part.cols)});
  }
  return facts;
}

// Runs blocking collectives on the one rank of this process.
class BlockingProgram final : public NodeProgram {
 public:
  explicit BlockingProgram(std::function<void()> body) : body_(std::move(body)) {}
  bool advance() override {
    body_();
    return false;
  }

 private:
  std::function<void()> body_;
};

}  // namespace

class ExternalLoop::Adapter final : public Task, public Work, public Inner {
 public:
  explicit Adapter(ExternalLoop& loop) : loop_(loop), settings_(loop.settings_) {}

  Layout layout() const override { return settings_.layout; }
  void start(Key /*key*/, Vec /*x*/) const override {}  // the program has its model
  std::unique_ptr<Work> on(int /*nodes*/, Key /*key*/) const override {
    return std::make_unique<Adapter>(loop_);
  }
  Carried carried() const override { return {settings_.statistics, 0}; }

  bool ready(int /*node*/, long step) const override {
    loop_.come_to(step);
    return loop_.wait_for_batch();
  }
  // The gradient stays where it is until it is wanted.
  double gradient(const Place& /*at*/, ConstVec /*x*/, Vec /*gradient*/,
                  const Workspace& /*workspace*/) const override {
    if (!loop_.batch_.usable) return unknown;
    return tells_loss() ? loop_.batch_.loss : 0;
  }
  bool tells_loss() const override { return !std::isnan(loop_.batch_.loss); }
  Score score(ConstVec /*x*/, int /*part*/, int /*parts*/, const Workspace& /*workspace*/) const override {
    return {};
  }
  long batch_size() const override { return settings_.batch; }
  long steps_per_epoch() const override { return settings_.epoch; }

  int buffers() const override { return settings_.recipe.momentum == "keep" ? 0 : settings_.state; }
  double rate(long step, long /*steps*/) const override {
    return step < loop_.step_ ? loop_.rate_before_ : loop_.batch_.rate;
  }
  void step(const Ops& /*ops*/, const Layout& /*layout*/, const InnerStep& now) const override {
    loop_.wait_for_update(now.gradient, settings_.recipe.correct == "none" ? Buffer{} : now.x);
  }

 private:
  ExternalLoop& loop_;
  const LoopSettings& settings_;
};

// Keeps the run's summary as new as its samples and warnings are.
class ExternalLoop::SummaryKeeper final : public Sink {
 public:
  explicit SummaryKeeper(ExternalLoop& loop) : loop_(loop), told_(loop.summary_) {}
  void start(const RunInfo& info) override {
    const std::lock_guard lock(loop_.telling_);
    told_.info = info;
    if (loop_.generation_ > 1) told_.info.warnings.clear();  // another rank has told them
  }
  void sample(const Sample& sample) override {
    const std::lock_guard lock(loop_.telling_);
    told_.last = sample;
  }
  void warn(const Warning& warning) override {
    const std::lock_guard lock(loop_.telling_);
    told_.info.warnings.push_back(warning.text);
  }
  void regroup(const MemberChange& change) override { warn({change.step, describe(change)}); }
  void finish(const Summary& summary) override {
    const std::lock_guard lock(loop_.telling_);
    const std::vector<std::string> warnings = std::move(told_.info.warnings);
    told_ = summary;
    told_.info.warnings = warnings;
  }

 private:
  ExternalLoop& loop_;
  Summary& told_;
};

ExternalLoop::ExternalLoop(const LoopSettings& settings, World& world, ModelStorage& storage)
    : settings_(settings),
      world_(world),
      storage_(storage),
      rank_(world.first()),
      size_(world.nodes()),
      member_(world.first()) {
  if (settings_.recipe.scale != "none")
    fail("scale: the learning rate is the program's here; scale it there, and leave `scale` out");
  if (world.simulated())
    fail("world: {} plays all nodes itself, but this program is one of them; take tcp or mpi",
         settings.world);
  thread_ = std::thread([this] { live(); });
  try {
    await();
  } catch (...) {
    thread_.join();  // nobody else will
    throw;
  }
}

ExternalLoop::~ExternalLoop() {
  if (left_) request_ = next_request();
  if (request_ != Request::nothing) {
    given_up_ = true;
    hand_over();
    next_request();
  }
  thread_.join();
}

// The run's thread, from its beginning to its last word.
void ExternalLoop::live() {
  try {
    train();
  } catch (...) {
    failure_ = std::current_exception();
  }
  const std::lock_guard lock(handing_over_);
  asked_ = Request::nothing;
  program_works_ = true;
  handed_over_.notify_all();
}

void ExternalLoop::train() {
  Method method = make_method(settings_.recipe);
  adapt(method);
  wants_gradients_ = exchanges_gradients(method) || method.correct == Correct::tracking;
  shares_gradients_only_ = exchanges_gradients(method) && !method.gossips() && !method.schedule->averages();
  wants_state_ = method.inner->buffers();
  wants_loss_ = method.schedule->wants_loss();
  gradients_keep_replicas_equal_ =
      method.keeps_models_equal() || !method.shares_gradients();  // or in a warm-up
  exchanges_models_ = method.gossips() || method.schedule->averages();
  // Other codecs keep state or clip values, and must see each step's unscaled gradient exactly once.
  const std::optional<Number> format = method.gradients->element_type();
  if (settings_.average_in_backward && shares_gradients_only_ && format != Number::fp16)
    gradient_format_ = format;
  if (!world_.joins()) {
    collectives_.meet(facts_of(settings_));
    with_replica([](Replica& replica) { replica.broadcast(0); });
    all_check_model_ = true;
  }
  const Adapter program(*this);
  Run run(method, program, program, world_);
  run.info.name = settings_.method;
  run.info.task = "program";
  run.info.world = settings_.world;
  run.storage = this;
  RunOptions options = settings_.options;
  const std::optional<long> goes_on = settle_resume(options, world_);
  if (!options.resume.empty()) summary_.last.step = find_checkpoint(options.resume).step;
  settle_length(options, run);
  shows_loss_ = options.sample != RunOptions::never;
  run.set(options);
  const auto began = std::filesystem::file_time_type::clock::now();
  std::optional<RunFolder> files;
  SummaryKeeper keeper(*this);
  std::vector<Sink*> sinks = {&keeper};
  const bool begins = world_.first() == 0;
  const auto speak = [&]() -> std::span<Sink* const> {
    const auto& folder = options.folder;
    if (!folder.empty())
      sinks.push_back(&files.emplace(folder, begins ? goes_on : told_before(folder, began)));
    return sinks;
  };
  const Summary summary = run.train(speak, stop_);
  if (world_.first() > 0 || summary.ending == Ending::left) keeper.finish(summary);
  if (summary.ending == (options.endless ? Ending::finished : Ending::drained))
    with_replica([&](Replica& replica) { replica.reconcile(final_weight_); });
}

// Runs `body` before or after the run, on an engine of its own.
void ExternalLoop::with_replica(const std::function<void(Replica&)>& body) {
  world_.run([&](Engine& engine) {
    return std::make_unique<BlockingProgram>([&] {
      storage_.connect(engine, {});
      body(replica_.emplace(storage_, engine, Replica::Shape{settings_.layout, settings_.statistics.size()}));
    });
  });
}

void ExternalLoop::adapt(Method& method) {
  method.inner = std::make_unique<Adapter>(*this);
}

// Who joins begins a step behind the others: what its program does between two steps is then done by all.
void ExternalLoop::come_to(long step) {
  step_ = step;
  if (std::exchange(has_loaded_, false)) taken_ = step;
  const bool is_new = taken_ < 0;
  if (is_new) {
    const std::lock_guard lock(telling_);
    taken_ = world_.generation() == 1 ? step : std::max(step - 1, 0L);
    summary_.last.step = std::max(summary_.last.step, taken_);
  }
  if (is_new || taken_ >= step_) tell_program();
  if (is_new && taken_ < step_)
    replica_->snapshot();  // its program may load something older before it begins
  if (std::exchange(needs_repair_, false)) repair(!batch_.usable);
  if (world_.generation() == 1 && steps_++ == compared_batches) compare_batches();
}

// All hear of new members after as many batches, so that they can deal their data anew together.
void ExternalLoop::tell_program() {
  rank_ = engine_->rank();
  size_ = engine_->size();
  generation_ = world_.generation();
}

// Hands over to the program and waits until that hands back.
void ExternalLoop::ask(Request request) {
  {
    std::unique_lock lock(handing_over_);
    asked_ = request;
    program_works_ = true;
    handed_over_.notify_all();
    handed_over_.wait(lock, [this] { return !program_works_; });
  }
  if (given_up_) fail("{}", exited_early());
}

// False once there are no more batches. Where members have gone or come the others may be some steps further:
// batches come to nothing until the program is there, too.
bool ExternalLoop::wait_for_batch() {
  gradient_is_here_ = false;
  for (;;) {
    if (!errand_ && !drained_) ask(Request::batch);
    if (drained_) return false;
    if (errand_) {
      errand_();  // it is still to be done where this throws Regroup
      errand_ = nullptr;
    } else if (taken_++ >= step_) {
      ++batches_;
      if (!std::exchange(step_counted_, false)) collectives_.count_step();
      return true;
    } else {
      if (replica_->has_snapshot()) replica_->restore();
      if (taken_ >= step_) tell_program();
    }
  }
}

void ExternalLoop::wait_for_update(Buffer gradient, Buffer x) {
  has_new_gradients_ = gradient_is_here_ && !drained_;
  if (has_new_gradients_) storage_.put(Role::gradient, 0, gradient);
  if (!drained_) ask(Request::update);
  if (x.size > 0) fetch(Role::parameters, 0, x);
}

void ExternalLoop::compare_batches() {
  if (size() == 1 || size() > most_compared) return;
  std::vector<double> marks(static_cast<std::size_t>(size()));
  constexpr int exact = 53;  // bits of a double
  if (batches_ == compared_batches)
    marks[static_cast<std::size_t>(rank())] = static_cast<double>(marks_ >> (64 - exact));
  replica_->all_reduce({}, marks);
  std::string text = rank() == 0 ? warning_of_batches(marks) : "";
  if (!text.empty()) warn(std::move(text));
}

void ExternalLoop::warn(std::string text) {
  const std::lock_guard lock(telling_);
  summary_.info.warnings.push_back(std::move(text));
}

void ExternalLoop::connect(Engine& engine, State state) {
  collectives_.begin_generation();
  member_ = world_.members()[static_cast<std::size_t>(world_.first())];
  engine_ = &engine;
  state_ = std::move(state);
  storage_.connect(engine, state_);
  needs_repair_ = step_counted_ = false;
  replica_.emplace(storage_, engine, Replica::Shape{settings_.layout, settings_.statistics.size()});
  if (exchanges_models_ && (settings_.guard || replica_->has_16_bit_tensors())) replica_->keep_reference();
  if (exchanges_models_ && settings_.guard)
    guard_.emplace(engine, world_.members(), [this](std::string text) { warn(std::move(text)); });
  if (!gradient_format_) return;
  const auto weight = static_cast<double>(std::max(1L, settings_.batch));
  averager_.emplace(
      storage_, engine,
      GradientAverager::Settings{settings_.layout, *gradient_format_, weight, world_.generation() > 1,
                                 [this](bool suspect) { return repair(suspect); }});
}

void ExternalLoop::hear(bool finite) {
  all_finite_ = finite;
  needs_repair_ = !finite && !averager_;  // the averager has repaired already
}

// Replicas that share only gradients never overwrite each other, so a corrupt one would stay corrupt.
bool ExternalLoop::repair(bool suspect) {
  if (!settings_.guard || !gradients_keep_replicas_equal_) return false;
  using Health = Replica::Health;
  const std::vector<int> repaired = replica_->repair(drained_  ? Health::out_of_data
                                                     : suspect ? Health::suspect
                                                               : Health::healthy);
  for (const int rank : repaired) {
    if (engine_->rank() != 0 && engine_->rank() != rank) continue;
    warn(fmt::format(
        "the model of rank {} was corrupt near step {}. Its gradient was discarded and its model "
        "was restored from another rank. Check that rank's hardware, and code that writes to weights",
        world_.members()[static_cast<std::size_t>(rank)], step_));
  }
  return !repaired.empty();
}

UpdateCheck ExternalLoop::check_update(Buffer model) {
  if (!guard_) return UpdateCheck::not_checked;
  const auto sum_over_shards = [this](double value) {
    storage_.add_over_shards({&value, 1});
    return value;
  };
  if (!guard_->accepts(step_, model, replica_->reference(), sum_over_shards)) {
    engine_->ops().copy(replica_->reference(), model);
    was_restored_ = true;
    return UpdateCheck::rejected;
  }
  constexpr long patience = 32;  // steps
  const bool trains = !drained_ && batch_.usable && batch_.rate > 0 && world_.generation() == 1;
  if (trains && batches_ >= patience && !guard_->has_seen_update() &&
      !std::exchange(warned_of_no_updates_, true)) {
    warn(fmt::format(
        "the parameters of rank {} have not changed in {} steps. tacit synchronizes the tensors it "
        "was given, so update them in place (`w -= ...`, not `w = w - ...`)",
        engine_->rank(), batches_));
  }
  return UpdateCheck::accepted;
}

void ExternalLoop::finish(double weight) {
  final_weight_ = weight;
  if (guard_) guard_->finish();
}

void ExternalLoop::fetch(Role role, std::size_t number, Buffer to) {
  gradient_is_here_ = gradient_is_here_ || role == Role::gradient;
  storage_.fetch(role, number, to);
  if (role == Role::parameters && !exact_values_) replica_->add_rounding_residual(to);
}

void ExternalLoop::fetch_gradient(std::size_t first, Buffer to) {
  gradient_is_here_ = true;
  storage_.fetch_gradient(first, to);
}

void ExternalLoop::put(Role role, std::size_t number, Buffer from) {
  if (role == Role::state && settings_.recipe.momentum == "reset") state_is_new_ = true;
  storage_.put(role, number, from);
}

void ExternalLoop::hand_over() {
  const std::lock_guard lock(handing_over_);
  if (asked_ == Request::nothing) return;
  program_works_ = false;
  handed_over_.notify_all();
}

// Looks every tenth of a second whether the program is to end.
ExternalLoop::Request ExternalLoop::next_request() {
  constexpr std::chrono::milliseconds patience(100);
  std::unique_lock lock(handing_over_);
  while (!handed_over_.wait_for(lock, patience, [this] { return program_works_; })) {
    lock.unlock();
    if (settings_.interrupted && settings_.interrupted()) world_.interrupt("its program was interrupted");
    collectives_.poll();
    lock.lock();
  }
  return asked_;
}

void ExternalLoop::await() {
  request_ = next_request();
  if (request_ == Request::nothing && failure_) std::rethrow_exception(failure_);
}

void ExternalLoop::advance() {
  hand_over();
  await();
}

void ExternalLoop::mark(double number) {
  if (batches_ < compared_batches && !std::isnan(number))
    marks_ = Key(marks_).at(std::bit_cast<std::uint64_t>(number)).bits();
}

// The run's thread sleeps meanwhile, and its node is the program's.
void ExternalLoop::complete_gradient(std::size_t tensor) {
  const std::vector<Part>& parts = settings_.layout.parts;
  if (!complete_ || request_ != Request::batch || all_check_model_ || model_loaded_) return;
  if (are_final_.empty()) {
    are_final_.resize(parts.size());
    all_final_from_ = parts.size();
  }
  if (tensor >= parts.size()) fail<ErrorKind::invalid_argument>("there is no tensor {} of {}", tensor, parts.size());
  if (are_final_[tensor])
    fail<ErrorKind::call_order>(
        "{} has a gradient a second time in one step, and the first may have left; where batches "
        "are added up, gradients cannot leave early",
        parts[tensor].name);
  are_final_[tensor] = true;
  const std::size_t before = all_final_from_;
  while (all_final_from_ > 0 && are_final_[all_final_from_ - 1]) --all_final_from_;
  if (all_final_from_ < before) complete_(parts[all_final_from_].offset);
}

bool ExternalLoop::begin_step(const LoopBatch& batch) {
  if (has_left()) fail<ErrorKind::call_order>("this rank has left the run; end its program");
  if (request_ == Request::nothing && summary_.ending == Ending::stopped)
    fail<ErrorKind::peer_lost>("the run was ended by a rank that left, and may not go on without it: see `least`");
  if (request_ == Request::nothing)
    fail<ErrorKind::call_order>("the run has ended after its {} steps; give it more", summary_.last.step);
  if (request_ == Request::update) fail<ErrorKind::call_order>("a step has begun already; end it first");
  if (wants_loss_ && batch.usable && std::isnan(batch.loss)) {
    fail<ErrorKind::invalid_argument>("schedule: {} adapts to the loss, which this step was not told; give it the loss of each batch",
         print(settings_.recipe.schedule));
  }
  agree_on_model();
  // A step that is left out may come without a rate; schedules and outer steps go by it on all nodes alike.
  const double rate = batch.usable || batch.rate > 0 ? batch.rate : batch_.rate;
  rate_before_ = batch_.rate > 0 ? batch_.rate : rate;
  batch_ = {rate, batch.loss, batch.usable};
  mark(batch.loss);
  all_finite_ = true;
  has_new_gradients_ = was_restored_ = false;
  are_final_.clear();
  advance();
  return request_ == Request::update;
}

void ExternalLoop::leave_step() {
  if (request_ != Request::update || left_) fail<ErrorKind::call_order>("no step has begun that could be left");
  left_ = true;
  hand_over();
}

bool ExternalLoop::end_step() {
  if (request_ != Request::update) fail<ErrorKind::call_order>("no step has begun that could be ended");
  if (!left_) hand_over();
  left_ = false;
  await();
  return std::exchange(state_is_new_, false);
}

const Summary& ExternalLoop::end() {
  if (request_ == Request::update) fail<ErrorKind::call_order>("a step has begun; end it first");
  if (request_ == Request::batch && !exiting_) agree_on_model();
  drained_ = true;
  collectives_.end();
  while (request_ != Request::nothing) advance();
  if (failure_) std::rethrow_exception(failure_);
  return summary_;
}

bool ExternalLoop::leave() {
  stop_.raise();
  return request_ == Request::nothing;
}

Summary ExternalLoop::news() const {
  const std::lock_guard lock(telling_);
  return summary_;
}

std::size_t ExternalLoop::warnings() const {
  const std::lock_guard lock(telling_);
  return summary_.info.warnings.size();
}

}  // namespace tacit
