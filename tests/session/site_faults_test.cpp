// Runs `auto` on simulated sites that fail, leave and rejoin at random, download the model while the
// job continues, and recover from their logs of rounds.
#include <gtest/gtest.h>

#include <list>
#include <map>
#include <set>

#include "optimizers/optimizers.h"
#include "seeds.h"
#include "session/model_transfer.h"
#include "session/run_state.h"
#include "simulator/sim.h"
#include "site_storage.h"

namespace tacit::test::site_faults_test {
namespace {

constexpr std::size_t elements = 1101;  // two chunks of a download
constexpr long steps = 24;
constexpr double step_s = 0.1;

struct Checkpoint {
  std::vector<float> model;
  ModelVersion version;
};

// One end of a connection. Messages that the other end has not read are lost when it closes.
class Pipe final : public PeerConnection {
 public:
  static std::pair<std::unique_ptr<Pipe>, std::unique_ptr<Pipe>> open() {
    auto ends = std::pair(std::make_unique<Pipe>(), std::make_unique<Pipe>());
    ends.first->incoming_ = ends.second->outgoing_;
    ends.second->incoming_ = ends.first->outgoing_;
    return ends;
  }

  void send(Bytes message) override { outgoing_->push_back(std::move(message)); }
  std::optional<Bytes> receive(double /*timeout_s*/) override {
    const auto queue = incoming_.lock();
    if (!queue || queue->empty()) return std::nullopt;
    Bytes message = std::move(queue->front());
    queue->pop_front();
    return message;
  }
  bool is_open() const override { return !incoming_.expired(); }

 private:
  std::shared_ptr<std::deque<Bytes>> outgoing_ = std::make_shared<std::deque<Bytes>>();
  std::weak_ptr<std::deque<Bytes>> incoming_;
};

// Saves a checkpoint after every pass, so a failed site may have a round that no other site has completed.
struct Site final : SiteStorage {
  Site(const Checkpoint& start, Key key)
      : SiteStorage(start.model, key), state(*this, elements, start.version.step), saved{start} {}

  void run_pass(tacit_pass& pass) override {
    SiteStorage::run_pass(pass);
    log.record(pass);
    if (pass.kind == TACIT_PASS_REPLAY && pass.mean_count > 0) ++replayed_rounds;
    if (pass.kind != TACIT_PASS_REPLAY && pass.kind != TACIT_PASS_RESET)
      saved.push_back({shared, log.version()});
  }
  void put(TensorList tensors, std::size_t first, Buffer from) override {
    if (!may_need_model) fail("a failure has been repaired with the whole model");
    SiteStorage::put(tensors, first, from);
  }
  SharedState* shared_state() override { return &state; }
  std::optional<double> joining_bytes_per_s() const override {
    return uploads.empty() ? std::nullopt : uploads.back().bytes_per_s();
  }
  void serve() {
    uploads.remove_if([](ModelUpload& upload) { return !upload.advance(); });
  }

  LookaheadState state;
  RoundLog& log = state.log;
  std::vector<Checkpoint> saved;
  long long start_step = log.version().step;  // before any download
  std::list<ModelUpload> uploads;
  std::optional<ModelDownload> download;  // from its restart until it is admitted
  int source = -1;
  bool may_need_model = false;
  bool leaves = false;  // in this generation
  static inline long replayed_rounds = 0;
  static inline long admitting_steps = 0;
  static inline long departures = 0;
  static inline long downloads = 0;
  static inline long lost_sources = 0;
};

// Most jobs are small, because those have more special cases, such as a site that is left alone.
std::unique_ptr<Backend> make_random_backend(Key key, std::function<bool(int)> prepare_join) {
  SimSettings sim;
  sim.nodes = 2 + static_cast<int>(key.below(key.uniform(1) < 0.1 ? 31 : 5));
  sim.speeds = {1};
  sim.compute.step_s = step_s;
  sim.network.inter_host.latency_s = 0.02 * key.uniform(2);
  sim.network.inter_host.s_per_byte = std::array{1e-4, 1e-5, 1e-8}[key.below(3, 3)];
  sim.churn.failure_prob = (0.05 + 0.25 * key.uniform(4)) / sim.nodes;
  sim.churn.resync_failure_prob = 0.3 / sim.nodes;
  sim.churn.prepare_join = std::move(prepare_join);
  sim.churn.key = key;
  return make_sim_backend(sim);
}

class Job {
 public:
  explicit Job(Key key)
      : key_(key), backend_(make_random_backend(key, std::bind_front(&Job::prepare_join, this))) {
    method_.connect_sites();
    const Checkpoint start{std::vector<float>(elements), {1, 0}};
    for (const int member : backend_->members())
      sites_.try_emplace(member, start, next_key()).first->second.log.adopt(start.version);
  }

  void run() {
    Layout layout;
    layout.add("model", 1, elements);
    RunConfig config(method_, *backend_, {TaskTraits{layout}, {}});
    config.set_options({.steps = steps, .log_every = RunOptions::never});
    const StopFlag stop;
    RunState state(
        config, [] { return std::span<Sink* const>(); }, stop);
    for (;;) {
      try {
        return backend_->run([&](Engine& engine) { return std::make_unique<Program>(*this, state, engine); });
      } catch (const MembershipChanged& change) {
        state.change_membership(change.reason());
        begin_generation();
      }
    }
  }

 private:
  class Program final : public NodeProgram {
   public:
    Program(Job& job, RunState& state, Engine& engine)
        : job_(job), site_(job.sites_.at(job.backend_->members()[static_cast<std::size_t>(engine.rank())])) {
      state.config().storage = &site_;
      state.config().model.model_step = site_.start_step;
      state.config().model.first_step = site_.start_step;
      synchronizer_ = state.make_synchronizer(engine, nullptr);
    }

    bool advance() override {
      if (++phases_ > 100 * steps || job_.backend_->generation() > 100 * steps) fail("the job hangs");
      synchronizer_->begin_phase();
      for (;;) {
        switch (synchronizer_->poll()) {
          case Synchronizer::Need::report:
            synchronizer_->submit_report(
                {.state = site_.leaves && has_stepped_ ? SiteState::leaving : SiteState::training});
            break;
          case Synchronizer::Need::batch:
            job_.check(site_, synchronizer_->step());
            site_.serve();
            job_.now_s_ = std::max(job_.now_s_, step_s * static_cast<double>(synchronizer_->step()));
            if (synchronizer_->record().admits_sites) ++Site::admitting_steps;
            synchronizer_->submit_batch({.has_loss = false, .out_of_data = site_.leaves && has_stepped_});
            has_stepped_ = true;
            break;
          case Synchronizer::Need::update: synchronizer_->submit_update(); break;
          case Synchronizer::Need::messages: return true;
          case Synchronizer::Need::nothing:
            if (synchronizer_->has_left()) ++Site::departures;
            job_.check(site_, synchronizer_->step());
            return false;
        }
      }
    }
    void save_for_resync() override { synchronizer_->save_for_resync(); }

   private:
    Job& job_;
    Site& site_;
    std::unique_ptr<Synchronizer> synchronizer_;
    long phases_ = 0;
    bool has_stepped_ = false;
  };

  Key next_key() { return key_ = key_.at(0); }

  const Checkpoint& recent_checkpoint(int member) {
    const std::vector<Checkpoint>& saved = sites_.at(member).saved;
    return saved[saved.size() - 1 - next_key().below(std::min<std::size_t>(saved.size(), 3))];
  }

  TransferSite end_of(Site& site) {
    return {&site.state, 0, [this] { return now_s_; }};
  }

  void restart(int member) {
    const Checkpoint own = recent_checkpoint(member);
    sites_.erase(member);
    Site& site = sites_.try_emplace(member, own, next_key()).first->second;
    site.may_need_model = true;
    site.download.emplace(end_of(site));
  }

  std::unique_ptr<PeerConnection> connect_to_source(Site& site) {
    if (site.source >= 0) ++Site::lost_sources;
    site.source = members_[next_key().below(members_.size())];
    Site& source = sites_.at(site.source);
    auto [near, far] = Pipe::open();
    source.uploads.emplace_back(end_of(source), std::move(far));
    return std::move(near);
  }

  // A failed site restarts from a checkpoint, and then receives a few messages of its download in each step.
  bool prepare_join(int member) {
    if (!sites_.at(member).download && next_key().uniform() < 0.25) restart(member);
    Site& site = sites_.at(member);
    try {
      for (auto messages = next_key().below(7); site.download && messages > 0; --messages) {
        if (!site.download->advance([&] { return connect_to_source(site); }, 0)) return true;
        sites_.at(site.source).serve();
      }
    } catch (const Error& error) {
      if (!std::string_view(error.what()).starts_with("no site of the job sends")) throw;
      site.download.reset();
    }
    return false;
  }

  void end_transfers() {
    for (const int member : members_) {
      if (std::ranges::count(backend_->members(), member) == 0) sites_.at(member).uploads.clear();
    }
    for (const int member : backend_->joined_members()) {
      Site& site = sites_.at(member);
      site.download->apply_rounds();
      site.download.reset();
      if (site.log.version().step > site.start_step) ++Site::downloads;
    }
  }

  void begin_generation() {
    end_transfers();
    // Sites that were in step differ by at most a round, which is in the log.
    const bool were_in_step = resynchronized_.size() == members_.size() && backend_->joined_members().empty();
    members_ = backend_->members();
    resynchronized_.clear();
    checksums_.clear();
    saved_step_ = 0;
    const bool has_departure = members_.size() > 1 && next_key().uniform() < 0.25;
    const int leaver = members_[next_key().below(members_.size())];
    for (const int member : members_) {
      Site& site = sites_.at(member);
      saved_step_ = std::max(saved_step_, site.saved.back().version.step);
      site.leaves = has_departure && member == leaver;
      site.may_need_model = !were_in_step;
    }
  }

  void check(const Site& site, long step) {
    resynchronized_.insert(&site);
    if (checksums_.try_emplace(step, site.checksum()).first->second != site.checksum())
      fail("the shared models differ at step {} of generation {}", step, backend_->generation());
    if (site.log.version().step < saved_step_)
      fail("generation {} is at step {}, behind a checkpoint at {}", backend_->generation(),
           site.log.version().step, saved_step_);
    if (!std::ranges::all_of(site.shared, [](float x) { return std::abs(x) < 10; }))
      fail("training has diverged");
    const bool has_learned = std::accumulate(site.shared.begin(), site.shared.end(), 0.0) > 0;
    if (step == steps && site.log.version().step > 0 && !has_learned) fail("the model has not learned");
  }

  Key key_;
  double now_s_ = 0;
  const std::unique_ptr<Backend> backend_;
  Method method_ = make_method(load_recipe("auto"));
  std::map<int, Site> sites_;  // by member, including those that have failed
  // Of the current generation.
  std::vector<int> members_ = backend_->members();
  std::map<long, std::uint32_t> checksums_;  // by step
  std::set<const Site*> resynchronized_;
  long long saved_step_ = 0;
};

// Returns false if all sites that had the model failed at once, which ends a simulation.
bool completes(Key key) {
  try {
    Job(key).run();
  } catch (const Error& error) {
    const std::string_view text = error.what();
    if (text.starts_with("all nodes failed") || text.starts_with("all sites that held")) return false;
    ADD_FAILURE() << text;
  }
  return true;
}

TEST(SiteFaults, KeepOneSharedModelThatContainsEveryCheckpoint) {
  const auto [first, last] = seeds(scaled_for_sanitizers(500));
  for (long seed = first; seed <= last; ++seed) {
    SCOPED_TRACE(seed);
    const Key key(static_cast<std::uint64_t>(seed));
    for (std::uint64_t attempt = 0; !completes(key.at(attempt)); ++attempt) ASSERT_LT(attempt, 20U);
  }
  EXPECT_GE(Site::replayed_rounds, (last - first) / 2);
  EXPECT_GE(Site::admitting_steps, (last - first) / 10);
  EXPECT_GE(Site::downloads, (last - first) / 2);
  EXPECT_GE(Site::lost_sources, (last - first) / 100);
  EXPECT_GE(Site::departures, (last - first) / 20);
}

}  // namespace
}  // namespace tacit::test::site_faults_test
