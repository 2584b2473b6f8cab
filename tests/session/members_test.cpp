// Tests runs with elastic membership.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <cmath>
#include <csignal>
#include <cstring>
#include <map>
#include <nlohmann/json.hpp>
#include <thread>

#include "harness.h"
#include "job.h"
#include "places.h"
#include "program.h"
#include "report/prometheus.h"
#include "seeds.h"
#include "session/checkpoint.h"
#include "session/json.h"
#include "session/run_folder.h"
#include "world/attendance.h"

namespace tacit::test::members_test {
namespace {

using testing::HasSubstr;

class Changes final : public Sink {
 public:
  void regroup(const MemberChange& change) override { all.push_back(change); }
  std::vector<MemberChange> all;
};

struct Played {
  Summary summary;
  std::vector<MemberChange> changes;
  std::string model;
};

Played played(const std::string& recipe, const Workload& workload, const ScratchFolder& folder) {
  RunOptions options{.steps = 60, .sample = 20};
  options.folder = folder.path();
  const Run run(workload, "run", parse_recipe(shortened(recipe)), options);
  RunFolder files(folder.path());
  Changes changes;
  Sink* const sinks[] = {&files, &changes};
  const Summary summary = run.train(sinks, StopFlag());
  return {summary, changes.all, ScratchFolder::read(folder.path() / "model.safetensors")};
}

Played played(const std::string& recipe, const std::string& world, const ScratchFolder& folder) {
  return played(recipe, make_workload("quadratic(dim=37, noise=0.3)", world, {}, 0), folder);
}

class ElasticRecipes : public testing::TestWithParam<std::string> {};

TEST_P(ElasticRecipes, SurvivesFailuresAndJoinsAndReplaysExactly) {
  std::size_t changes = 0;
  for (const int seed : {1, 2, 3}) {
    SCOPED_TRACE(seed);
    const ScratchFolder folder, copy;
    const Played first =
        played(GetParam(), fmt::format("sim(nodes=8, failure_prob=0.01, rejoin_prob=0.1, seed={})", seed), folder);
    changes += first.changes.size();
    EXPECT_EQ(first.summary.last.step, 60);
    EXPECT_TRUE(std::isfinite(first.summary.last.loss));
    if (make_method(load_recipe(GetParam())).keeps_models_equal()) {
      EXPECT_LT(first.summary.last.consensus, 1e-9);
    }
    const Played again =
        played(GetParam(), fmt::format("sim(replay=\"{}\")", (folder.path() / "run.jsonl").string()), copy);
    EXPECT_EQ(again.changes.size(), first.changes.size());
    EXPECT_TRUE(again.model == first.model) << "the replay produced a different model";
  }
  EXPECT_GT(changes, 3U);
}

INSTANTIATE_TEST_SUITE_P(Library, ElasticRecipes, testing::ValuesIn(recipe_names()), [](const auto& one) {
  std::string name = one.param;
  std::replace(name.begin(), name.end(), '-', '_');
  return name;
});

// A random scenario: a recipe, a node count, and a pattern of failures and rejoins.
struct Story {
  explicit Story(long seed) {
    static const auto recipes = [] {
      std::vector<std::pair<std::string, Recipe>> all;
      for (const std::string& one : recipe_names()) {
        if (one != "auto") all.emplace_back(one, parse_recipe(shortened(one)));  // depends on timing
      }
      return all;
    }();
    const Key draw = Key(static_cast<std::uint64_t>(seed)).at(Purpose::membership);
    std::tie(name, recipe) = recipes[draw.at(0).below(recipes.size())];
    const double losses = std::array{0.003, 0.01, 0.03}[draw.at(1).below(3)];
    const std::size_t nodes = name == "hierarchical" ? 8 : 2 + draw.at(2).below(8);
    events = fmt::format("(nodes={}, failure_prob={}, rejoin_prob=0.1, seed={})", nodes, losses, seed);
  }

  std::string name, events;
  Recipe recipe;
};

template <class Tell>
void tell_stories(long count, const Tell& tell) {
  const Window range = seeds(count);
  for (long seed = range.first; seed <= range.last; ++seed) {
    const Story story(seed);
    SCOPED_TRACE(fmt::format("seed {}, {}{}", seed, story.name, story.events));
    try {
      tell(story);
    } catch (const Error& error) {  // acceptable only if every node failed
      EXPECT_THAT(error.what(), HasSubstr("all nodes failed at once"));
    }
  }
}

// A task with 37 parameters, mostly a matrix, and different batches for every node and step. Nothing pulls
// two models together, so any difference persists. Stores the last evaluated model.
class Wandering final : public Task, public Work {
 public:
  explicit Wandering(std::vector<float>& last) : last_(last) {}
  Layout layout() const override {
    Layout layout;
    layout.add("matrix", 5, 6);
    layout.add("bias", 1, 7);
    return layout;
  }
  void start(Key /*key*/, Vec x) const override { std::fill(x.begin(), x.end(), 0.0F); }
  std::unique_ptr<Work> on(int /*nodes*/, Key /*key*/) const override {
    return std::make_unique<Wandering>(last_);
  }

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& /*workspace*/) const override {
    for (std::size_t i = 0; i < x.size(); ++i)
      gradient[i] = static_cast<float>(at.key.uniform(i) - 0.5) * (1 + x[i] / 8);
    return (20 + at.key.uniform()) / static_cast<double>(20 + at.step);
  }
  Score score(ConstVec x, int part, int /*parts*/, const Workspace& /*workspace*/) const override {
    if (part == 0) last_.assign(x.begin(), x.end());
    return {};
  }

 private:
  std::vector<float>& last_;
};

// Writes no files, because chaos tests run millions of seeds.
Played played(const Method& method, const Task& task, World& world) {
  const auto work = task.on(world.nodes(), Key(0));
  Run run(method, task, *work, world);
  run.options = {.steps = 60, .sample = 20};
  Changes changes;
  Sink* const sinks[] = {&changes};
  return {run.train(sinks, StopFlag()), changes.all, ""};
}

// Returns the lines of run.jsonl that a replay needs.
std::string record_of(const Played& run) {
  std::string text = fmt::format("{{\"type\":\"run\",\"format_version\":2,\"nodes\":{}}}\n", run.summary.info.nodes);
  for (const MemberChange& change : run.changes)
    text += R"({"type":"members",)" + text_of(json_of(change)).substr(1) + '\n';
  return text;
}

void play_again_what_happens_in(const std::string& world, long stories) {
  const ScratchFolder folder;
  tell_stories(stories, [&](const Story& story) {
    const Method method = make_method(story.recipe);
    std::vector<float> model, again;
    const Played first = played(method, Wandering(model), *worlds().make(world + story.events));
    const std::string record = folder.write("run.jsonl", record_of(first));
    played(method, Wandering(again), *worlds().make(fmt::format("sim(replay=\"{}\")", record)));
    EXPECT_EQ(first.summary.last.step, 60);
    EXPECT_EQ(again, model) << "the replay produced a different model";
    const bool ends_with_average = story.recipe.schedule.name == "every" && story.recipe.lag == 0;
    if (ends_with_average || method.keeps_models_equal()) {
      EXPECT_LT(first.summary.last.consensus, 1e-9) << "the models differ";
    }
  });
}

TEST(ElasticTraining, SimulatedRunsReplayExactly) {
  play_again_what_happens_in("sim", 200);
}

TEST(ElasticTraining, ThreadedRunsReplayExactly) {
  play_again_what_happens_in("threads", 40);
}

// Only member 2 completed generation 2, and it was lost before the others received its model.
TEST(ElasticTraining, ReplaySkipsAbortedGenerations) {
  const ScratchFolder folder;
  const RecordedRun run = read_turns(folder.write("run.jsonl", R"({"type":"run","format_version":2,"nodes":5}
{"type":"members","generation":2,"interrupted_generation":1,"members":[0,1,2,3],"progress":[117,134,120,120]}
{"type":"members","generation":3,"interrupted_generation":2,"members":[0,1,2],"progress":[5,5,7]}
{"type":"members","generation":4,"interrupted_generation":1,"members":[0,1],"progress":[0,0]}
)"));
  ASSERT_EQ(run.turns.size(), 1U);
  EXPECT_THAT(run.turns[0].places, testing::ElementsAre(117, 134));
}

TEST(ElasticTraining, ExportsMembershipMetricsAndFindsLastLoggedStep) {
  const ScratchFolder folder;
  const MemberChange last = played("local", "sim(nodes=8, failure_prob=0.01, min_ranks=1)", folder).changes.back();
  RunFile file(folder.path());
  file.read_on();
  const std::string text = prometheus_text(std::array{&file.record()}), run = folder.path().filename();
  EXPECT_THAT(text, HasSubstr(fmt::format("tacit_members{{run=\"{}\"}} {}\n", run, last.members.size())));
  EXPECT_THAT(text, HasSubstr(fmt::format("_generation{{run=\"{}\"}} {}\n", run, last.generation)));
  const auto now = std::filesystem::file_time_type::clock::now();
  EXPECT_EQ(told_before(folder.path(), now - std::chrono::hours(1)), 60);
  EXPECT_EQ(told_before(folder.path(), now + std::chrono::hours(1)), std::nullopt);
}

// All nodes get the same gradient: either a constant one, or one that points at a common optimum.
class OneForAll final : public Task {
 public:
  explicit OneForAll(bool has_point) : has_point_(has_point) {}
  Layout layout() const override { return one_->layout(); }
  void start(Key key, Vec x) const override { one_->start(key, x); }
  std::size_t scratch() const override { return one_->scratch(); }
  std::unique_ptr<Work> on(int nodes, Key /*key*/) const override {
    return std::make_unique<Share>(nodes, one_->on(1, Key(0)), has_point_);
  }

 private:
  struct Share final : Work {
    Share(int all, std::unique_ptr<Work> work, bool point)
        : nodes(all), one(std::move(work)), has_point(point) {}

    double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
      EXPECT_EQ(at.nodes, nodes) << "the data is sharded for a different node count";
      const std::vector<float> start(x.size());
      return one->gradient({0, 1, at.step, at.key}, has_point ? x : start, gradient, workspace);
    }
    Score score(ConstVec x, int part, int /*parts*/, const Workspace& workspace) const override {
      return part == 0 ? one->score(x, 0, 1, workspace) : Score();
    }

    int nodes;
    std::unique_ptr<Work> one;
    bool has_point;
  };

  const bool has_point_;
  std::unique_ptr<Task> one_ = make_task("quadratic(dim=37)");
};

struct End {
  std::vector<float> x;
  long averages = 0;
};

End end_of(const std::string& recipe, const std::string& world) {
  const ScratchFolder folder;
  Workload workload = make_workload("quadratic(dim=37)", world, {}, 0);
  workload.task =
      std::make_unique<OneForAll>(recipe == "sgp-push");  // a node with little mass takes long steps
  draw_again(workload, 0);
  const Played all = played(recipe, workload, folder);
  End end{std::vector<float>(workload.task->layout().size()), all.summary.last.averages};
  const std::size_t bytes = end.x.size() * sizeof(float);
  std::memcpy(end.x.data(), all.model.data() + all.model.size() - bytes, bytes);
  return end;
}

// Returns how far membership changes may move the final model, relative to the distance traveled. Gradients
// are recomputed, but some steps since the last parameter round are lost, as are the residuals of departed
// nodes.
double most_apart(const Recipe& recipe) {
  const Method method = make_method(recipe);
  const std::string& gradients = recipe.gradients.name;
  const bool says_little =
      gradients.ends_with('k') || gradients == "sign" || recipe.global_codec.name == "chunk_topk";
  const bool has_few_rounds = recipe.lag > 0 || method.outer_on == OuterOn::gossip;
  if (says_little || has_few_rounds) return 1;
  return method.keeps_models_equal() ? 0.005 : 0.3;
}

// With identical data on all nodes, it does not matter which nodes leave or join.
TEST(ElasticTraining, ChangesBarelyAffectTrainingOnIdenticalData) {
  std::map<std::string, End> quiet;
  tell_stories(60, [&](const Story& story) {
    if (!quiet.contains(story.name)) quiet[story.name] = end_of(story.name, "sim(nodes=8)");
    const End &expected = quiet[story.name], found = end_of(story.name, "sim" + story.events);
    double apart = 0, way = 0;
    for (std::size_t k = 0; k < found.x.size(); ++k) {
      apart += std::pow(found.x[k] - expected.x[k], 2);
      way += std::pow(expected.x[k], 2);
    }
    const Recipe& recipe = story.recipe;
    EXPECT_LT(std::sqrt(apart / way), most_apart(recipe));
    const bool goes_by_noise = recipe.schedule.name == "variance";
    const double averages = recipe.lag > 0 || goes_by_noise ? found.averages : expected.averages;
    EXPECT_NEAR(found.averages, averages, 1);  // an interrupted average may merge with the next
  });
}

// Waits up to a minute for `text` to appear on the rank's standard error.
bool tells(const Job& job, int rank, const char* words) {
  for (int looks = 0; looks < 1200; ++looks) {
    if (job.err(rank).find(words) != std::string::npos) return true;
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
  return false;
}

std::string steps(long count) {
  return std::to_string(affordable(count));
}

TEST(ElasticJob, SurvivesLossOfWorkerThenCoordinator) {
  const std::vector<std::string> words = {"run",      "--method", "gossip-pga", "--steps", steps(9000),
                                          "--sample", steps(500), "--out",      "out"};
  std::vector<std::string> command = {tacit_program()};
  command.insert(command.end(), words.begin(), words.end());
  command.insert(command.end(), {"--least", "1"});
  Job job(command, 4);
  job.start();
  job.await_samples();
  job.signal(2, SIGKILL);
  ASSERT_TRUE(tells(job, 0, "; continuing with 3")) << job.err(0);
  job.signal(0, SIGKILL);
  const std::vector<Ran> ended = job.finish(200);
  EXPECT_EQ(ended[1].code, 0) << ended[1].err;
  EXPECT_EQ(ended[3].code, 0) << ended[3].err;
  EXPECT_THAT(ended[1].err, HasSubstr("; continuing with 2"));
  EXPECT_THAT(ended[1].out, HasSubstr("finished"));

  const Program tacit;
  std::vector<std::string> replay = words;
  replay.insert(replay.end(),
                {"--world", "sim(replay=\"" + (job.folder().path() / "out/run.jsonl").string() + "\")"});
  const Ran again = tacit(replay);
  EXPECT_EQ(again.code, 0) << again.err;
  const std::string model = ScratchFolder::read(job.folder().path() / "out/model.safetensors");
  EXPECT_FALSE(model.empty());
  EXPECT_TRUE(ScratchFolder::read(tacit.folder().path() / "out/model.safetensors") == model);
}

TEST(ElasticJob, RespawnedRankRejoins) {
  const std::string run =
      tacit_program() + " run --method local --sample 3000 --out out --steps " + steps(30000);
  // Rank 1 is killed midway through its first run.
  const std::string script = "if test $RANK = 1 && mkdir started 2>/dev/null; then " + run +
                             " & until test -e out/run.jsonl.partial; do sleep 0.05; done; sleep 0.2; "
                             "kill -9 $!; kill -9 $$; fi; exec " +
                             run;
  const Program tacit;
  const Ran ran = tacit({"launch", "-n", "3", "--least", "2", "--respawn", "1", "--", "sh", "-c", script});
  EXPECT_EQ(ran.code, 0) << ran.err;
  EXPECT_THAT(ran.err, HasSubstr("has joined; continuing with 3"));
  EXPECT_THAT(ran.out, HasSubstr("finished"));
}

// Each rank is the coordinator when it is stopped. After the last one, rank 0 is the coordinator again.
TEST(ElasticJob, EvictedRankRejoins) {
  Job job({tacit_program(), "run", "--world", "tcp(heartbeat_timeout_s=2)", "--steps", "100000000", "--sample", "500",
           "--least", "2", "--out", "out"},
          3);
  job.start();
  job.await_samples();
  for (int victim = 0; victim < 3; ++victim) {
    const int next = (victim + 1) % 3;
    job.signal(victim, SIGSTOP);
    ASSERT_TRUE(tells(job, next, "; continuing with 2")) << job.err(next);
    job.signal(victim, SIGCONT);
    ASSERT_TRUE(tells(job, next, "has joined; continuing with 3")) << job.err(victim);
    EXPECT_THAT(job.err(victim), HasSubstr("; rejoining"));
  }
}

TEST(ElasticJob, RestartAfterCompletionSucceeds) {
  const Program tacit;
  const std::vector<std::string> words = {"run", "--steps", "20", "--out", "out", "--resume", "auto"};
  EXPECT_EQ(tacit(words).code, 0);
  const Ran again = tacit(words);
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_THAT(again.err, HasSubstr("the run in out has already finished"));
  EXPECT_EQ(tacit({"run", "--steps", "40", "--out", "out", "--resume", "auto"}).code,
            2);  // the run saved no checkpoint
}

TEST(ElasticJob, SigtermToOneRankLeavesJobRunning) {
  Job job({tacit_program(), "run", "--method", "gossip-pga", "--steps", steps(12000), "--sample", steps(500),
           "--trace", "1..3", "--least", "2", "--out", "out"},
          4);
  job.start();
  job.await_samples();
  job.signal(2, SIGTERM);
  const std::vector<Ran> ended = job.finish(200);
  EXPECT_EQ(ended[2].code, 128 + SIGTERM);
  EXPECT_THAT(ended[2].err, HasSubstr("the other ranks continue"));
  for (const std::size_t rank : {0U, 1U, 3U}) EXPECT_EQ(ended[rank].code, 0) << ended[rank].err;
  EXPECT_THAT(ended[0].err, HasSubstr("has left; continuing with 3"));
  EXPECT_THAT(ended[0].out, HasSubstr("finished"));
}

TEST(ElasticJob, SigtermToAllRanksStopsJobWithCheckpoint) {
  Job job({tacit_program(), "run", "--method", "local", "--steps", "1000000", "--sample", "500", "--least",
           "2", "--out", "out"},
          4);
  job.start();
  job.await_samples();
  for (int rank = 0; rank < 4; ++rank) job.signal(rank, SIGTERM);
  for (const Ran& ended : job.finish(30)) EXPECT_EQ(ended.code, 128 + SIGTERM) << ended.err;
  const auto left = newest_checkpoint(job.folder().path() / "out");
  ASSERT_TRUE(left);
  EXPECT_EQ(left->nodes, 4);
}

TEST(ElasticJob, FailsBelowMinRanks) {
  Job job({tacit_program(), "run", "--world", "tcp(heartbeat_timeout_s=0.5)", "--steps", "1000000", "--sample", "500",
           "--least", "3", "--out", "out"},
          3);
  job.start();
  job.await_samples();
  job.signal(1, SIGKILL);
  const std::vector<Ran> ended = job.finish(30);
  for (const std::size_t rank : {0U, 2U}) {
    EXPECT_EQ(ended[rank].code, 2);
    EXPECT_THAT(ended[rank].err, HasSubstr("2 of 3 ranks remain, but 3 are required"));
  }
}

}  // namespace
}  // namespace tacit::test::members_test
