#include "session/trainer.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <type_traits>
#include <utility>

#include "base/error.h"
#include "base/text.h"
#include "method/method.h"
#include "session/draft.h"
#include "session/trace.h"

namespace tacit {
namespace {

Horizon horizon_of(const Run& run) {
  return {run.options.steps, run.work.steps_per_epoch(), run.world.nodes()};
}

long samples_of(const Run& run, int rank) {
  return std::max(1L, run.work.batch_size()) * run.work.batches(rank);
}

// Of a checkpoint that not all nodes could write; `why`, where this one knows.
std::string warning_of_saving(long step, const Measurement::Saved& saved, const std::string& why) {
  const std::string who =
      saved.failures > 1 ? fmt::format("{} ranks", saved.failures) : fmt::format("rank {}", saved.ranks);
  return fmt::format(
      "there is no checkpoint of step {}: {} could not write ({}). The one before it stays, and the next is "
      "tried as usual",
      step, who, why.empty() ? "is the disk there full?" : why);
}

}  // namespace

// Equal models are equally far from their average, if only by how that was rounded; of two it is exact.
std::string warning_of_models(std::span<const double> distances) {
  const auto is_finite = [](double distance) { return std::isfinite(distance); };
  if (!std::all_of(distances.begin(), distances.end(), is_finite)) return "";  // the training has failed
  constexpr const char* advice =
      "though this method keeps them equal: memory or a processor has erred, or computes otherwise. Test the "
      "machine, and go on without it from a checkpoint that is older than this";
  if (distances.size() == 2 && distances[0] + distances[1] > 0)
    return fmt::format("the models of ranks 0 and 1 differ, {}", advice);
  if (distances.size() <= 2) return "";
  std::vector<double> sorted(distances.begin(), distances.end());
  std::sort(sorted.begin(), sorted.end());
  const double usual = sorted[sorted.size() / 2];
  std::vector<std::size_t> odd;
  for (std::size_t rank = 0; rank < distances.size(); ++rank) {
    if (distances[rank] != usual) odd.push_back(rank);
  }
  if (odd.empty()) return "";
  if (odd.size() == 1) return fmt::format("the model of rank {} differs from the others, {}", odd[0], advice);
  return fmt::format("the models of ranks {} differ from the others, {}", fmt::join(odd, ", "), advice);
}

Trainer::Trainer(const Run& run, Engine& engine, const StopFlag& stop, CarriedState* carried)
    : run_(run),
      layout_(run.task.layout()),
      engine_(engine),
      ops_(engine.ops()),
      stop_(stop),
      node_({run.method, *run.graph, layout_, horizon_of(run), run.storage, samples_of(run, engine.rank())},
            engine),
      carries_(run.task.carried()),
      carried_(carries_.begun()),
      workspace_{engine.workspace(run.task.scratch()), carried_},
      measurement_(run, node_, engine, workspace_),
      member_(carried),
      sample_every_(run.options.sample_step()) {
  next_ = Next::measure;
  if (run.storage != nullptr) {
    run.storage->connect(engine, state());
    run.storage->set_rebase([this] { node_.rebase(); });
    if (node_.sends_early())
      run.storage->set_complete([this](std::size_t first) { node_.complete_gradients(step_, first); });
  }
  if (member_ != nullptr && member_->news != nullptr) {
    begin_with_others();
    return;
  }
  if (run.options.resume.empty()) {
    begin_anew();
    return;
  }
  go_on_from(find_checkpoint(run.options.resume));
  if (step_ >= run.options.steps && !run.options.endless) {
    fail("{} has done {} steps already and this run is to have {}; give more steps",
         run.options.resume.string(), step_, run.options.steps);
  }
}

Trainer::Next Trainer::end() const {
  const bool saves = ending_ == Ending::stopped && !run_.options.folder.empty() && saved_at_ != step_;
  return saves ? Next::save : Next::finish;
}

void Trainer::pour_into(std::span<Sink* const> sinks, Summary* summary) {
  sinks_ = sinks;
  summary_ = summary;
}

bool Trainer::advance() {
  node_.begin_phase();
  measured_now_ = false;
  while (next_ != Next::done) {
    if (must_wait()) return true;
    play_timed();
  }
  return false;
}

bool Trainer::must_wait() const {
  switch (next_) {
    case Next::update: return node_.gradients_must_wait();
    case Next::open: return node_.open_must_wait();
    case Next::close:
    case Next::settle: return node_.close_must_wait();
    case Next::save:
    case Next::finish: return node_.finish_must_wait();
    case Next::score:
    case Next::publish:
    case Next::gather: return measured_now_;
    default: return false;
  }
}

Activity Trainer::activity(Next played, long averages) const {
  if (played == Next::learn) return Activity::gradient;
  if (played == Next::save) return Activity::saving;
  if (played > Next::settle) return Activity::measuring;
  if (played == Next::update) return Activity::update;
  return node_.averages() > averages ? Activity::averaging : Activity::mixing;
}

// Where time goes: into gradients, or into the method, but for what it waits.
void Trainer::play_timed() {
  const Next played = next_;
  const long step = step_, averages = node_.averages();
  const double began_s = engine_.now(), before_s = engine_.traffic().waited_s;
  if (played == Next::learn) step_began_s_ = began_s;
  play();
  const double now_s = engine_.now(), waited_s = engine_.traffic().waited_s - before_s;
  constexpr double least_s = 1e-9;  // less than that is how numbers are rounded
  const double left_s = now_s - began_s - waited_s, spent_s = left_s > least_s ? left_s : 0;
  const Activity what = activity(played, averages);
  if (what == Activity::gradient) measurement_.add_computed(spent_s);
  if (what > Activity::gradient && what < Activity::measuring) measurement_.add_mixed(spent_s);
  if (track_ != nullptr) track_->add(step, what, {began_s, waited_s, now_s});
}

void Trainer::play() {
  switch (next_) {
    case Next::learn: learn(); break;
    case Next::update:
      if (!node_.close_gradients()) return;
      if (node_.begin_update()) node_.step_optimizer();
      node_.end_update();
      break;
    case Next::open: node_.open_round(); break;
    case Next::close:
      if (!node_.close_round()) return;
      return step_done();
    case Next::save: return save();
    case Next::finish: node_.finish(); break;
    case Next::settle:
      if (!node_.close_round()) return;
      break;
    case Next::measure:
      measurement_.open(step_);
      measured_now_ = true;
      break;
    case Next::score: score(); break;
    case Next::publish: return publish();
    case Next::gather: return gather();
    case Next::done: return;
  }
  next_ = static_cast<Next>(static_cast<int>(next_) + 1);
}

void Trainer::score() {
  measurement_.receive();
  save_model();
  const double failures = unsaved_.empty() ? 0 : 1;
  const Measurement::Saved saved{failures, failures * engine_.rank(), keeps_files() ? 1.0 : 0.0};
  measurement_.score({samples(), evaluates(), samples() && stop_.raised(), saved});
  measured_now_ = true;
}

void Trainer::learn() {
  if (run_.storage != nullptr) compare_batch_times();
  const double began_s = engine_.now(), waited_before_s = engine_.traffic().waited_s;
  engine_.computing();
  const int rank = engine_.rank();
  const bool ready = run_.work.ready(rank, step_);  // a program may load another state meanwhile
  Batch batch{step_, 0, !ready};
  if (!batch.drained) {
    const Key key = Key(static_cast<std::uint64_t>(run_.method.recipe.seed))
                        .at(static_cast<std::uint64_t>(rank))
                        .at(static_cast<std::uint64_t>(step_));
    const bool is_elsewhere = run_.storage != nullptr;  // model and gradient: nobody looks at them here
    const Vec x = is_elsewhere ? Vec{} : on_host(ops_, node_.model(), staged_x_);
    const Vec gradient = is_elsewhere ? Vec{} : on_host(ops_, node_.gradient(), staged_g_);
    const bool early = node_.sends_early() && staged_g_.empty();
    const Complete complete = [this](std::size_t first) { node_.complete_gradients(step_, first); };
    workspace_.complete = early ? &complete : nullptr;
    batch.loss = run_.work.gradient({rank, engine_.size(), step_, key}, x, gradient, workspace_);
    if (!staged_g_.empty()) ops_.write(gradient, node_.gradient());
    if (run_.work.tells_loss()) measurement_.add_loss(batch.loss);
  }
  engine_.computed(step_);
  batch.computed_s = engine_.now() - began_s;
  if (run_.storage != nullptr) {
    batch.computed_s -= engine_.traffic().waited_s - waited_before_s;  // in the program's collective calls
    batch_times_s_.push_back(ready ? batch.computed_s : unknown);
  }
  if (stop_.raised()) {  // said as late as can be: others may have been told at the same moment
    node_.vote_stop();
    if (std::isnan(told_to_end_s_)) told_to_end_s_ = engine_.now();
  }
  node_.open_gradients(batch);
}

// The schedule has changed its mind: said once.
void Trainer::tell_period() {
  const PeriodStep& change = node_.period_change();
  if (summary_ == nullptr || change.step == told_period_) return;
  told_period_ = change.step;
  tell(&Sink::change,
       {change.step, change.from, change.to, std::string(change.reason.what), change.reason.value});
}

// Files that find no room on the disk write what they lack when there is some.
template <class Event>
void Trainer::tell(void (Sink::*what)(const Event&), const std::type_identity_t<Event>& event) {
  for (Sink* sink : sinks_) {
    try {
      (sink->*what)(event);
    } catch (const Unwritten& error) {
      if (!std::exchange(told_unwritten_, true)) warn(error.what());
    }
  }
}

void Trainer::warn(const std::string& text) {
  if (summary_ == nullptr) return;
  summary_->info.warnings.push_back(text);
  tell(&Sink::warn, {step_, text});
}

// A program that has no more batches keeps its model while others go on.
void Trainer::look_at_models() {
  if (told_unlike_ || (run_.storage != nullptr && node_.heard().drained > 0)) return;
  const std::string text = warning_of_models(measurement_.distances());
  if (text.empty()) return;
  told_unlike_ = true;
  warn(text);
}

void Trainer::step_done() {
  ++step_;
  measurement_.step_took(engine_.now() - step_began_s_);
  tell_period();
  const Votes& heard = node_.heard();
  if (step_ == run_.options.steps && !run_.options.endless) last_ = true;
  if (heard.drained == engine_.size()) {
    last_ = true;
    ending_ = run_.options.endless ? Ending::finished : Ending::drained;
  }
  if (stops(heard.stop)) {
    last_ = true;
    ending_ = Ending::stopped;
  }
  if (!last_ && leaves()) return;
  const long every = run_.options.save;
  const bool saves = every > 0 && step_ % every == 0 && !run_.options.folder.empty();
  next_ = last_ ? end() : saves ? Next::save : samples() ? Next::measure : Next::learn;
}

// Whether so many were told to end that the others do not go on without them.
bool Trainer::stops(double told) const {
  return told > 0 && !run_.world.spares(static_cast<int>(told));
}

// Who was told to end leaves the others once they have heard of it, and have what it had learnt by then. All
// may have been told, some a little later: then they are to stop together.
bool Trainer::leaves() {
  constexpr double patience_s = 1;
  const bool has_had_time = engine_.now() >= told_to_end_s_ + patience_s;  // false where it was not told
  if (node_.heard().stop == 0 || !has_had_time) return false;
  run_.world.leave();
  summary_->ending = ending_ = Ending::left;
  summary_->last.step = step_;
  next_ = Next::done;
  return true;
}

bool Trainer::samples() const {
  return last_ || (sample_every_ != RunOptions::never && step_ % sample_every_ == 0);
}

bool Trainer::evaluates() const {
  const long every = run_.options.evaluate;
  return last_ || (samples() && every > 0 && samples_ % every == 0);
}

// Every node has the same sample, so all come to the same end.
void Trainer::judge(const Sample& sample) {
  const auto& until = run_.options.until;
  const bool met =
      until && (until->metric == "loss" ? sample.loss <= until->value : sample.accuracy >= until->value);
  if (met && (!last_ || ending_ == Ending::finished)) {
    ending_ = Ending::reached;
    if (summary_ != nullptr) {
      summary_->reached_step = sample.step;
      summary_->reached_s = sample.time_s;
    }
  }
  const bool stopped = stops(measurement_.stop_wanted()) && !last_;
  if (stopped) ending_ = Ending::stopped;
  // What is in flight is received before the end, and the state after it is sampled once more.
  if (last_) {
    next_ = Next::done;
  } else if (met || stopped) {
    last_ = true;
    next_ = end();
  } else {
    next_ = Next::learn;
  }
}

void Trainer::publish() {
  const Sample sample = measurement_.close();
  if (summary_ != nullptr) spent_.add(measurement_.spent());
  look_at_models();
  seal();
  if (!samples()) {
    next_ = Next::learn;
    return;
  }
  sampled_at_ = step_;
  const bool was_last = last_;
  judge(sample);
  ++samples_;
  const bool again = last_ && !was_last;  // this state is about to be sampled a second time
  if (summary_ == nullptr || again) return;
  const Spent spent = std::exchange(spent_, {});
  tell(&Sink::sample, sample);
  if (spent.steps_taken() > 0) tell(&Sink::spent, spent);
  if (run_.storage == nullptr) look_at_pace(spent);
  summary_->last = sample;
  summary_->ending = ending_;
  if (last_ && engine_.rank() == 0 && !run_.options.folder.empty())
    leave_model(run_.options.folder / "model.safetensors");
}

// With what this member has brought; who is new begins as the run did, and listens.
void Trainer::begin_with_others() {
  if (!member_->archive.empty()) {
    node_.begin();
    carry_over(member_->archive);
    node_.give_back();  // a program may have to end before all have gathered
  } else if (run_.options.resume.empty()) {
    begin_anew();
  } else {
    go_on_from(find_checkpoint(run_.options.resume));
  }
  const State common = [this](Archive& archive) { carry_common(archive); };
  Gathering::Mine mine{*member_, common, carried_, nullptr};
  if (engine_.rank() == run_.world.first())  // of the nodes of this process one keeps the news
    mine.told = [this](const Gathering& gathering, long step) { tell_members(gathering, step); };
  gathering_.emplace(run_.method, node_, engine_, std::move(mine));
  next_ = Next::gather;
}

// Nothing of this is kept while members gather: who is cut off then still has what it brought.
void Trainer::leave() {
  if (member_ == nullptr) return;
  if (next_ != Next::gather || gathering_->have_told()) {
    const long behind_the_end = next_ == Next::done ? 1 : 0;
    member_->last = {run_.world.generation(), engine_.place() + behind_the_end};
  }
  if (next_ == Next::gather) return;
  if (node_.abandon()) ++step_;
  member_->archive = {};
  carry_over(member_->archive);
  member_->archive.load();
}

void Trainer::carry_over(Archive& archive) {
  carry_common(archive);
  Within own(archive, "own.");
  if (!archive.loading()) measurement_.fetch_carried();
  if (!carried_.empty()) own.buffer("carried", carried_);
  measurement_.carry(own);
  node_.carry_own(own);
}

void Trainer::carry_common(Archive& archive) {
  archive.scalar("step", step_);
  archive.scalar("samples", samples_);
  archive.scalar("sampled_at", sampled_at_);
  measurement_.carry_time(archive);
  node_.carry_common(archive);
}

void Trainer::gather() {
  measured_now_ = gathering_->next(step_);
  if (measured_now_) return;
  gathering_.reset();
  if (engine_.rank() == run_.world.first()) member_->news->complete();
  measurement_.return_carried();
  if (run_.storage != nullptr) node_.optimizers_diverged();  // a program's optimizer state is not shared
  node_.give_back();
  member_->archive = {};
  member_->joined = false;
  last_ = step_ >= run_.options.steps && !run_.options.endless;
  next_ = last_ ? end() : samples() && sampled_at_ != step_ ? Next::measure : Next::learn;
}

void Trainer::tell_members(const Gathering& gathering, long step) {
  tell(&Sink::regroup, member_->news->tell(gathering, step));
}

void Trainer::begin_anew() {
  if (!samples()) next_ = Next::learn;
  if (run_.storage != nullptr) {  // all have the same model already
    node_.fetch();
    return node_.begin();
  }
  std::vector<float> first(layout_.size());
  run_.task.start(Key(static_cast<std::uint64_t>(run_.method.recipe.seed)).at(Purpose::start), first);
  if (!run_.options.init.empty()) read_model(run_.options.init, {layout_, carries_}, first, carried_);
  ops_.write(first, node_.parameters());
  node_.begin();
}

void Trainer::go_on_from(const Checkpoint& from) {
  const std::optional<Recipe> before = recipe_before(from, run_.method.recipe);
  const bool gathers = member_ != nullptr && member_->news != nullptr;  // with others, perhaps
  const bool same_nodes = from.fits(engine_.size()) && !gathers;
  if (same_nodes && !before) {
    node_.begin();
    load_state(from, engine_.rank(), state());
    if (sampled_at_ == step_ || !samples()) next_ = Next::learn;
    return;
  }
  std::vector<float> first(layout_.size());
  read_model(from.model(), {layout_, carries_}, first, carried_);
  measurement_.return_carried();
  ops_.write(first, node_.parameters());
  step_ = from.step;
  node_.begin(step_);
  const auto whose = from.state_for(engine_.rank());
  if (gathers || !whose) return;
  load_state(from, *whose, [&](Archive& archive) {
    require_same_task(archive);
    measurement_.carry(archive);
    if (!before) return node_.take_up(archive);
    Kept kept = kept_of(*before, run_.method.recipe);
    kept.residual = kept.residual && same_nodes;
    node_.adopt(archive, kept);
    if (kept.inner) node_.optimizers_diverged();
  });
}

// What must be the same where a state is gone on with; `other` says what it was made with else.
void Trainer::require_same(Archive& archive, const char* name, const std::string& text,
                           const char* other) const {
  const auto mine = static_cast<std::int64_t>(fnv1a(text));
  std::int64_t theirs = mine;
  archive.scalar(name, theirs);
  if (theirs != mine && run_.options.resume.empty()) fail("the state was saved with a different recipe");
  if (theirs != mine) fail("{} was made with another {}", run_.options.resume.string(), other);
}

void Trainer::require_same_task(Archive& archive) const {
  require_same(archive, "task", run_.info.task,
               "task; resume with the one in its run.jsonl, or start from its model with --init");
}

State Trainer::state() {
  return [this](Archive& archive) {
    require_same_task(archive);
    Recipe recipe = run_.method.recipe;  // everything that the numbers depend on
    recipe.about.clear();
    require_same(archive, "run", print(recipe) + run_.info.task, "recipe than its recipe.toml says");
    archive.scalar("step", step_);
    archive.scalar("samples", samples_);
    archive.scalar("sampled_at", sampled_at_);
    if (!archive.loading()) measurement_.fetch_carried();
    if (!carried_.empty()) archive.buffer("carried", carried_);
    if (archive.loading()) measurement_.return_carried();
    measurement_.carry(archive);
    node_.carry(archive);
  };
}

// What is in flight is collected, unapplied. The average model follows with the next measurement, and the
// seal when all nodes have said there that their parts are written.
void Trainer::save() {
  checkpoint_ = checkpoint_at(run_.options.folder, step_, engine_.size());
  checkpoint_->step_ms = step_ms_of(run_.info);
  const std::vector<int> members = run_.world.members();
  checkpoint_->regrouped =
      !std::is_sorted(members.begin(), members.end()) || members.back() >= engine_.size();
  save_part([this] {
    open_checkpoint(*checkpoint_);
    write_state(checkpoint_->state(engine_.rank()), state());
  });
  next_ = last_ ? Next::finish : Next::measure;
}

// A full disk is no reason to end a run.
void Trainer::save_part(const std::function<void()>& write) {
  if (!unsaved_.empty()) return;
  try {
    write();
  } catch (const Unwritten& error) {
    unsaved_ = error.what();
  }
}

bool Trainer::keeps_files() const {
  return engine_.rank() == run_.world.first() && run_.world.keeps_files();
}

void Trainer::save_model() {
  if (!checkpoint_ || !keeps_files()) return;
  save_part([this] {
    leave_model(checkpoint_->model());
    write_file(checkpoint_->recipe(), print(run_.method.recipe), Draft::Care::durable);
    prepare_seal(*checkpoint_);
  });
}

// Where hosts have disks of their own, a kill leaves the newest on some of them: all have the one before it.
void Trainer::seal() {
  if (!checkpoint_) return;
  const Measurement::Saved saved = measurement_.saved();
  const int keep = std::max(run_.options.keep, saved.hosts > 1 ? 2 : 1);
  if (saved.failures > 0) {
    if (keeps_files()) drop_checkpoint(*checkpoint_);
    warn(warning_of_saving(checkpoint_->step, saved, unsaved_));
  } else {
    saved_at_ = step_;
    if (keeps_files()) save_part([&] { close_checkpoint(*checkpoint_, keep); });
    if (!unsaved_.empty()) warn(unsaved_);
  }
  checkpoint_.reset();
  unsaved_.clear();
}

void Trainer::leave_model(const std::filesystem::path& file) {
  write_model(file, {layout_, carries_}, measurement_.average(), measurement_.carried());
}

}  // namespace tacit
