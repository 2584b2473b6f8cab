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
  facts.push_back({"tensors", fmt::format("{}", settings.layout.parts.size())});
  for (const Part& part : settings.layout.parts) {
    facts.push_back({"shape of " + part.name, fmt::format("{}x{}", part.rows, part.cols)});
  }
  return facts;
}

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
    : settings_(settings), world_(world), storage_(storage), rank_(world.first()), size_(world.nodes()) {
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
  if (!world_.joins()) {
    collectives_.meet(facts_of(settings_));
    receive_model(0);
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
  if (method.shares_gradients() && summary.ending != Ending::left) catch_up();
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
  if (is_new && taken_ < step_) {  // its program may load something older before it begins
    make_room();
    fetch_all(own_);
  }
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
  if (given_up_) {
    fail("rank {}: its program has gone away before the end of the run",
         world_.members()[static_cast<std::size_t>(world_.first())]);
  }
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
      collectives_.count_step();
      return true;
    } else {
      if (own_.size > 0) put_all(own_);
      if (taken_ >= step_) tell_program();
    }
  }
}

void ExternalLoop::wait_for_update(Buffer gradient, Buffer x) {
  if (gradient_is_here_ && !drained_) storage_.put(Role::gradient, 0, gradient);
  if (!drained_) ask(Request::update);
  if (x.size > 0) storage_.fetch(Role::parameters, 0, x);
}

// Everybody gets the parameters and statistics of one rank: an average in which nobody else has a weight.
void ExternalLoop::receive_model(int giver) {
  Buffer all;
  const auto open = [&](Engine& engine) {
    storage_.connect(engine, {});
    all = buffer_over(engine.memory(size_of_all() * sizeof(float)), size_of_all());
    fetch_all(all);
    const double weight = engine.rank() == giver ? 1 : 0;
    return engine.mean({Channel::asked, 0, all, {}, {0, 1, engine.size()}, weight});
  };
  const auto close = [&](Engine& /*engine*/) { put_all(all); };
  average_once(world_, open, close);
}

// At the end of a run whose models are alike: those that had fewer batches get the model of one that had
// most.
void ExternalLoop::catch_up() {
  const std::vector<double> batches = sum_over_ranks(world_, [&](std::size_t rank) {
    std::vector<double> said(static_cast<std::size_t>(world_.nodes()));
    said[rank] = static_cast<double>(batches_);
    return said;
  });
  const auto [least, most] = std::minmax_element(batches.begin(), batches.end());
  if (*least < *most) receive_model(static_cast<int>(most - batches.begin()));
}

void ExternalLoop::compare_batches() {
  if (size() == 1 || size() > most_compared) return;
  std::vector<double> marks(static_cast<std::size_t>(size()));
  constexpr int exact = 53;  // bits of a double
  if (batches_ == compared_batches)
    marks[static_cast<std::size_t>(rank())] = static_cast<double>(marks_ >> (64 - exact));
  mean_over_all({}, marks);
  const std::string text = rank() == 0 ? warning_of_batches(marks) : "";
  if (text.empty()) return;
  const std::lock_guard lock(telling_);
  summary_.info.warnings.push_back(text);
}

void ExternalLoop::connect(Engine& engine, State state) {
  collectives_.begin_generation();
  engine_ = &engine;
  state_ = std::move(state);
  own_ = average_ = {};
  averages_ = 1 << 20;  // behind the rounds in which members gather
  storage_.connect(engine, state_);
}

void ExternalLoop::fetch(Role role, std::size_t number, Buffer to) {
  gradient_is_here_ = gradient_is_here_ || role == Role::gradient;
  storage_.fetch(role, number, to);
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
  if (!complete_ || request_ != Request::batch) return;
  if (are_final_.empty()) {
    are_final_.resize(parts.size());
    all_final_from_ = parts.size();
  }
  if (tensor >= parts.size()) fail("there is no tensor {} of {}", tensor, parts.size());
  if (are_final_[tensor])
    fail(
        "{} has a gradient a second time in one step, and the first may have left; where batches "
        "are added up, gradients cannot leave early",
        parts[tensor].name);
  are_final_[tensor] = true;
  const std::size_t before = all_final_from_;
  while (all_final_from_ > 0 && are_final_[all_final_from_ - 1]) --all_final_from_;
  if (all_final_from_ < before) complete_(parts[all_final_from_].offset);
}

bool ExternalLoop::begin_step(const LoopBatch& batch) {
  if (has_left()) fail("this rank has left the run; end its program");
  if (request_ == Request::nothing && summary_.ending == Ending::stopped)
    fail("the run was ended by a rank that left, and may not go on without it: see `least`");
  if (request_ == Request::nothing)
    fail("the run has ended after its {} steps; give it more", summary_.last.step);
  if (request_ == Request::update) fail("a step has begun already; end it first");
  if (wants_loss_ && batch.usable && std::isnan(batch.loss)) {
    fail("schedule: {} adapts to the loss, which this step was not told; give it the loss of each batch",
         print(settings_.recipe.schedule));
  }
  // A step that is left out may come without a rate; schedules and outer steps go by it on all nodes alike.
  const double rate = batch.usable || batch.rate > 0 ? batch.rate : batch_.rate;
  rate_before_ = batch_.rate > 0 ? batch_.rate : rate;
  batch_ = {rate, batch.loss, batch.usable};
  mark(batch.loss);
  all_finite_ = true;
  are_final_.clear();
  advance();
  return request_ == Request::update;
}

void ExternalLoop::leave_step() {
  if (request_ != Request::update || left_) fail("no step has begun that could be left");
  left_ = true;
  hand_over();
}

bool ExternalLoop::end_step() {
  if (request_ != Request::update) fail("no step has begun that could be ended");
  if (!left_) hand_over();
  left_ = false;
  await();
  return std::exchange(state_is_new_, false);
}

void ExternalLoop::expect_no_gradients() const {
  if (!are_final_.empty()) fail("gradients of the next step may have left already; do this after the step");
}

void ExternalLoop::run_errand(std::function<void()> errand) {
  if (request_ != Request::batch) fail("this can be had between two steps of a run that has not ended");
  std::exception_ptr wrong;  // the program's own mistakes do not end the run
  errand_ = [&] {
    try {
      errand();
    } catch (const Regroup&) {
      throw;
    } catch (...) {
      wrong = std::current_exception();
    }
  };
  advance();
  if (wrong) std::rethrow_exception(wrong);
}

void ExternalLoop::carry(Archive& archive) {
  int rank = engine_->rank(), size = engine_->size();
  archive.scalar("rank", rank);
  archive.scalar("ranks", size);
  if (!archive.loading()) return state_(archive);
  if (taken_ < step_) return;  // what the others have is newer
  expect_all_ranks("load_state_dict()");
  double strangers = rank == engine_->rank() && size == engine_->size() ? 0 : 1;
  mean_over_all({}, {&strangers, 1});
  if (strangers == 0) return state_(archive);
  Shared shared(archive);
  state_(shared);
}

void ExternalLoop::save(const std::filesystem::path& file) {
  run_errand([&] { write_state(file, [this](Archive& archive) { carry(archive); }); });
}

void ExternalLoop::load(const std::filesystem::path& file) {
  expect_no_gradients();
  run_errand([&] {
    try {
      read_state(file, [this](Archive& archive) { carry(archive); });
      has_loaded_ = true;
    } catch (const Regroup&) {
      fail(
          "members of the job have gone or come while a state was loaded; load it once more, on all of them");
    }
  });
}

void ExternalLoop::average() {
  expect_no_gradients();
  if (!has_left()) run_errand([&] { average_all(); });
}

void ExternalLoop::restore() {
  if (has_left()) return;
  run_errand([&] {
    if (own_.size == 0) fail("restore: the model has not been averaged, so there is nothing to go back to");
    put_all(own_);
  });
}

const Summary& ExternalLoop::end() {
  if (request_ == Request::update) fail("a step has begun; end it first");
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

std::size_t ExternalLoop::size_of_all() const {
  return settings_.layout.size() + 2 * settings_.statistics.size();
}

void ExternalLoop::fetch_all(Buffer to) {
  const std::size_t size = settings_.layout.size();
  storage_.fetch(Role::parameters, 0, to.part(0, size));
  if (to.size > size) storage_.fetch(Role::statistics, 0, to.part(size, to.size - size));
}

void ExternalLoop::put_all(Buffer from) {
  const std::size_t size = settings_.layout.size();
  storage_.put(Role::parameters, 0, from.part(0, size));
  if (from.size > size) storage_.put(Role::statistics, 0, from.part(size, from.size - size));
}

void ExternalLoop::expect_all_ranks(const std::string& call) {
  collectives_.expect_all_ranks(call, taken_, [this](std::span<double> ids) { mean_over_all({}, ids); });
}

// Between steps of all nodes. Scalars add up.
void ExternalLoop::mean_over_all(Buffer buffer, std::span<double> scalars) {
  tacit::Request request =
      engine_->mean({Channel::asked, ++averages_, buffer, scalars, {0, 1, engine_->size()}});
  request.finish();
}

void ExternalLoop::make_room() {
  const std::size_t size = size_of_all();
  if (own_.size > 0) return;
  own_ = buffer_over(engine_->memory(size * sizeof(float)), size);
  average_ = buffer_over(engine_->memory(size * sizeof(float)), size);
}

void ExternalLoop::average_all() {
  const std::size_t size = size_of_all();
  const Ops& ops = engine_->ops();
  if (taken_ >= step_) expect_all_ranks("averaged()");
  make_room();
  fetch_all(own_);
  ops.copy(own_, average_);
  const Buffer statistics = average_.part(settings_.layout.size(), size - settings_.layout.size());
  std::vector<float> values(statistics.size);
  ops.read(statistics, values);
  to_mean_squares(values);
  ops.write(values, statistics);
  if (taken_ >= step_) mean_over_all(average_, {});  // else the others have done it before
  ops.read(statistics, values);
  to_variances(values);
  ops.write(values, statistics);
  put_all(average_);
}

}  // namespace tacit
