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

#include "files/json.h"
#include "files/run_directory.h"
#include "harness.h"
#include "optimizers/optimizers.h"
#include "paths.h"
#include "process.h"
#include "report/prometheus.h"
#include "runner/checkpoint.h"
#include "seeds.h"
#include "simulator/backends.h"
#include "simulator/churn.h"

namespace tacit::test::members_test {
namespace {

using testing::HasSubstr;

class Changes final : public Sink {
 public:
  void on_membership_change(const MembershipChange& change) override { all.push_back(change); }
  std::vector<MembershipChange> all;
};

struct Outcome {
  Summary summary;
  std::vector<MembershipChange> changes;
  std::string model;
};

Outcome run_elastic(const std::string& recipe, const Workload& workload, const TempDirectory& directory) {
  RunOptions options{.steps = 60, .log_every = 20};
  options.output_dir = directory.path();
  const TaskRun run(workload, "run", parse_recipe(shortened_recipe(recipe)), options);
  RunDirectory files(directory.path());
  Changes changes;
  Sink* const sinks[] = {&files, &changes};
  const Summary summary = run.train(sinks, StopFlag());
  return {summary, changes.all, TempDirectory::read(directory.path() / "model.safetensors")};
}

Outcome run_elastic(const std::string& recipe, const std::string& backend, const TempDirectory& directory) {
  return run_elastic(recipe, make_workload("quadratic(dim=37, noise=0.3)", backend, {}, 0), directory);
}

class ElasticRecipes : public testing::TestWithParam<std::string> {};

TEST_P(ElasticRecipes, SurvivesFailuresAndJoinsAndReplaysExactly) {
  std::size_t changes = 0;
  for (const int seed : {1, 2, 3}) {
    SCOPED_TRACE(seed);
    const TempDirectory directory, copy;
    const Outcome first = run_elastic(
        GetParam(), fmt::format("sim(nodes=8, failure_prob=0.01, rejoin_prob=0.1, seed={})", seed),
        directory);
    changes += first.changes.size();
    EXPECT_EQ(first.summary.last.step, 60);
    EXPECT_TRUE(std::isfinite(first.summary.last.loss));
    if (make_method(parse_recipe(shortened_recipe(GetParam()))).keeps_models_equal()) {
      EXPECT_LT(first.summary.last.consensus, 1e-9);
    }
    const Outcome replayed = run_elastic(
        GetParam(), fmt::format("sim(replay=\"{}\")", (directory.path() / "run.jsonl").string()), copy);
    EXPECT_EQ(replayed.changes.size(), first.changes.size());
    EXPECT_TRUE(replayed.model == first.model) << "the replay produced a different model";
  }
  EXPECT_GT(changes, 3U);
}

INSTANTIATE_TEST_SUITE_P(Library, ElasticRecipes, testing::ValuesIn(recipe_names()),
                         [](const auto& instance) {
                           std::string name = instance.param;
                           std::replace(name.begin(), name.end(), '-', '_');
                           return name;
                         });

// A random scenario: a recipe, a node count, and a pattern of failures and rejoins.
struct Scenario {
  explicit Scenario(long seed) {
    static const auto recipes = [] {
      std::vector<std::pair<std::string, Recipe>> all;
      for (const std::string& recipe_name : recipe_names())
        all.emplace_back(recipe_name, parse_recipe(shortened_recipe(recipe_name)));
      return all;
    }();
    const Key key = Key(static_cast<std::uint64_t>(seed)).at(Purpose::membership);
    std::tie(name, recipe) = recipes[key.at(0).below(recipes.size())];
    const double failure_prob = std::array{0.003, 0.01, 0.03}[key.at(1).below(3)];
    const std::size_t nodes = name == "hierarchical" ? 8 : 2 + key.at(2).below(8);
    events = fmt::format("(nodes={}, failure_prob={}, rejoin_prob=0.1, seed={})", nodes, failure_prob, seed);
  }

  std::string name, events;
  Recipe recipe;
};

template <class Check>
void for_each_scenario(long count, const Check& check) {
  const StepRange range = seeds(count);
  for (long seed = range.first; seed <= range.last; ++seed) {
    const Scenario scenario(seed);
    SCOPED_TRACE(fmt::format("seed {}, {}{}", seed, scenario.name, scenario.events));
    try {
      check(scenario);
    } catch (const RuntimeError& error) {  // acceptable only if every node failed
      EXPECT_THAT(error.what(), HasSubstr("all nodes failed at once"));
    }
  }
}

// A task with 37 parameters, mostly a matrix, and different batches for every node and step. Nothing pulls
// two models together, so any difference persists. Stores the last evaluated model.
class RandomWalkTask final : public Task, public ShardedTask {
 public:
  explicit RandomWalkTask(std::vector<float>& last) : last_(last) {}
  Layout layout() const override {
    Layout layout;
    layout.add("matrix", 5, 6);
    layout.add("bias", 1, 7);
    return layout;
  }
  void initialize(Key /*key*/, Vec x) const override { std::fill(x.begin(), x.end(), 0.0F); }
  std::unique_ptr<ShardedTask> shard(int /*nodes*/, Key /*key*/) const override {
    return std::make_unique<RandomWalkTask>(last_);
  }

  double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                  const Workspace& /*workspace*/) const override {
    for (std::size_t i = 0; i < x.size(); ++i)
      gradient[i] = static_cast<float>(batch_id.key.uniform(i) - 0.5) * (1 + x[i] / 8);
    return (20 + batch_id.key.uniform()) / static_cast<double>(20 + batch_id.step);
  }
  Score evaluate(ConstVec x, int part, int /*parts*/, const Workspace& /*workspace*/) const override {
    if (part == 0) last_.assign(x.begin(), x.end());
    return {};
  }

 private:
  std::vector<float>& last_;
};

// Writes no files, because chaos tests run millions of seeds.
Outcome run_elastic(const MethodConfig& method, const Task& task, Backend& backend) {
  const auto work = task.shard(backend.nodes(), Key(0));
  TaskRun run(method, task, *work, backend);
  run.options = {.steps = 60, .log_every = 20};
  Changes changes;
  Sink* const sinks[] = {&changes};
  return {run.train(sinks, StopFlag()), changes.all, ""};
}

// Returns the lines of run.jsonl that a replay needs.
std::string replay_log(const Outcome& run) {
  std::string text =
      fmt::format("{{\"type\":\"run\",\"format_version\":2,\"nodes\":{}}}\n", run.summary.info.nodes);
  for (const MembershipChange& change : run.changes)
    text += R"({"type":"members",)" + dump_json(to_json_value(change)).substr(1) + '\n';
  return text;
}

void expect_exact_replays(const std::string& backend, long num_scenarios) {
  const TempDirectory directory;
  for_each_scenario(num_scenarios, [&](const Scenario& scenario) {
    const MethodConfig method = make_method(scenario.recipe);
    std::vector<float> model, replayed;
    const Outcome first =
        run_elastic(method, RandomWalkTask(model), *backends().make(backend + scenario.events));
    const std::string record = directory.write("run.jsonl", replay_log(first));
    run_elastic(method, RandomWalkTask(replayed),
                *backends().make(fmt::format("sim(replay=\"{}\")", record)));
    EXPECT_EQ(first.summary.last.step, 60);
    EXPECT_EQ(replayed, model) << "the replay produced a different model";
    const bool ends_with_average = scenario.recipe.schedule.name == "every" && scenario.recipe.delay == 0;
    if (ends_with_average || method.keeps_models_equal()) {
      EXPECT_LT(first.summary.last.consensus, 1e-9) << "the models differ";
    }
  });
}

TEST(ElasticTraining, SimulatedRunsReplayExactly) {
  expect_exact_replays("sim", 200);
}

TEST(ElasticTraining, ThreadedRunsReplayExactly) {
  expect_exact_replays("threads", 40);
}

// Only member 2 completed generation 2, and it was lost before the others received its model.
TEST(ElasticTraining, ReplaySkipsAbortedGenerations) {
  const TempDirectory directory;
  const RecordedRun run =
      read_recorded_run(directory.write("run.jsonl", R"({"type":"run","format_version":2,"nodes":5}
{"type":"members","generation":2,"interrupted_generation":1,"members":[0,1,2,3],"progress":[117,134,120,120]}
{"type":"members","generation":3,"interrupted_generation":2,"members":[0,1,2],"progress":[5,5,7]}
{"type":"members","generation":4,"interrupted_generation":1,"members":[0,1],"progress":[0,0]}
)"));
  ASSERT_EQ(run.generations.size(), 1U);
  EXPECT_THAT(run.generations[0].progress, testing::ElementsAre(117, 134));
}

TEST(ElasticTraining, ExportsMembershipMetricsAndFindsLastLoggedStep) {
  const TempDirectory directory;
  const MembershipChange last =
      run_elastic("local", "sim(nodes=8, failure_prob=0.01, min_ranks=1)", directory).changes.back();
  RunLogReader file(directory.path());
  file.read_new_records();
  const std::string text = prometheus_text(std::array{&file.log()}), run = directory.path().filename();
  EXPECT_THAT(text, HasSubstr(fmt::format("tacit_members{{run=\"{}\"}} {}\n", run, last.members.size())));
  EXPECT_THAT(text, HasSubstr(fmt::format("_generation{{run=\"{}\"}} {}\n", run, last.generation)));
  const auto now = std::filesystem::file_time_type::clock::now();
  EXPECT_EQ(last_logged_step(directory.path(), now - std::chrono::hours(1)), 60);
  EXPECT_EQ(last_logged_step(directory.path(), now + std::chrono::hours(1)), std::nullopt);
}

// All nodes get the same gradient: either a constant one, or one that points at a common optimum.
class IdenticalDataTask final : public Task {
 public:
  explicit IdenticalDataTask(bool has_optimum) : has_optimum_(has_optimum) {}
  Layout layout() const override { return one_->layout(); }
  void initialize(Key key, Vec x) const override { one_->initialize(key, x); }
  std::size_t scratch_bytes() const override { return one_->scratch_bytes(); }
  std::unique_ptr<ShardedTask> shard(int nodes, Key /*key*/) const override {
    return std::make_unique<Shard>(nodes, one_->shard(1, Key(0)), has_optimum_);
  }

 private:
  struct Shard final : ShardedTask {
    Shard(int all, std::unique_ptr<ShardedTask> work, bool point)
        : nodes(all), whole_task(std::move(work)), has_optimum(point) {}

    double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                    const Workspace& workspace) const override {
      EXPECT_EQ(batch_id.nodes, nodes) << "the data is sharded for a different node count";
      const std::vector<float> start(x.size());
      return whole_task->gradient({0, 1, batch_id.step, batch_id.key}, has_optimum ? x : start, gradient,
                                  workspace);
    }
    Score evaluate(ConstVec x, int part, int /*parts*/, const Workspace& workspace) const override {
      return part == 0 ? whole_task->evaluate(x, 0, 1, workspace) : Score();
    }

    int nodes;
    std::unique_ptr<ShardedTask> whole_task;
    bool has_optimum;
  };

  const bool has_optimum_;
  std::unique_ptr<Task> one_ = make_task("quadratic(dim=37)");
};

struct FinalState {
  std::vector<float> x;
  long averages = 0;
};

FinalState final_state(const std::string& recipe, const std::string& backend) {
  const TempDirectory directory;
  Workload workload = make_workload("quadratic(dim=37)", backend, {}, 0);
  workload.task =
      std::make_unique<IdenticalDataTask>(recipe == "sgp-push");  // a node with little mass takes long steps
  reseed(workload, 0);
  const Outcome all = run_elastic(recipe, workload, directory);
  FinalState end{std::vector<float>(workload.task->layout().size()), all.summary.last.averages};
  const std::size_t bytes = end.x.size() * sizeof(float);
  std::memcpy(end.x.data(), all.model.data() + all.model.size() - bytes, bytes);
  return end;
}

// Returns how far membership changes may move the final model, relative to the distance traveled. Gradients
// are recomputed, but some steps since the last parameter round are lost, as are the residuals of departed
// nodes.
double max_relative_error(const Recipe& recipe) {
  const MethodConfig method = make_method(recipe);
  const std::string& gradients = recipe.gradients.name;
  const bool compresses_heavily =
      gradients.ends_with('k') || gradients == "sign" || recipe.global_codec.name == "chunk_topk";
  const bool has_few_rounds = recipe.delay > 0 || method.outer_on == OuterOn::gossip;
  if (compresses_heavily || has_few_rounds) return 1;
  return method.keeps_models_equal() ? 0.005 : 0.3;
}

// With identical data on all nodes, it does not matter which nodes leave or join.
TEST(ElasticTraining, ChangesBarelyAffectTrainingOnIdenticalData) {
  std::map<std::string, FinalState> undisturbed;
  for_each_scenario(60, [&](const Scenario& scenario) {
    if (!undisturbed.contains(scenario.name))
      undisturbed[scenario.name] = final_state(scenario.name, "sim(nodes=8)");
    const FinalState &expected = undisturbed[scenario.name],
                     found = final_state(scenario.name, "sim" + scenario.events);
    double squared_error = 0, squared_norm = 0;
    for (std::size_t k = 0; k < found.x.size(); ++k) {
      squared_error += std::pow(found.x[k] - expected.x[k], 2);
      squared_norm += std::pow(expected.x[k], 2);
    }
    const Recipe& recipe = scenario.recipe;
    EXPECT_LT(std::sqrt(squared_error / squared_norm), max_relative_error(recipe));
    const bool depends_on_noise = recipe.schedule.name == "variance";
    const double averages = recipe.delay > 0 || depends_on_noise ? found.averages : expected.averages;
    EXPECT_NEAR(found.averages, averages, 1);  // an interrupted average may merge with the next
  });
}

// Waits up to a minute for `text` to appear on the rank's standard error.
bool wait_for_stderr(const Job& job, int rank, const char* text) {
  for (int attempt = 0; attempt < 1200; ++attempt) {
    if (job.err(rank).find(text) != std::string::npos) return true;
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
  return false;
}

std::string steps(long count) {
  return std::to_string(scaled_for_sanitizers(count));
}

TEST(ElasticJob, SurvivesLossOfWorkerThenCoordinator) {
  const std::vector<std::string> args = {"run",         "--method", "gossip-pga", "--steps", steps(9000),
                                         "--log-every", steps(500), "--out",      "out"};
  std::vector<std::string> command = {tacit_program()};
  command.insert(command.end(), args.begin(), args.end());
  command.insert(command.end(), {"--min-ranks", "1"});
  Job job(command, 4);
  job.start();
  job.wait_for_metrics();
  job.signal(2, SIGKILL);
  ASSERT_TRUE(wait_for_stderr(job, 0, "; continuing with 3")) << job.err(0);
  job.signal(0, SIGKILL);
  const std::vector<ProcessResult> results = job.finish(200);
  EXPECT_EQ(results[1].code, 0) << results[1].err;
  EXPECT_EQ(results[3].code, 0) << results[3].err;
  EXPECT_THAT(results[1].err, HasSubstr("; continuing with 2"));
  EXPECT_THAT(results[1].out, HasSubstr("finished"));

  const Program tacit;
  std::vector<std::string> replay = args;
  replay.insert(replay.end(),
                {"--backend", "sim(replay=\"" + (job.directory().path() / "out/run.jsonl").string() + "\")"});
  const ProcessResult replayed = tacit(replay);
  EXPECT_EQ(replayed.code, 0) << replayed.err;
  const std::string model = TempDirectory::read(job.directory().path() / "out/model.safetensors");
  EXPECT_FALSE(model.empty());
  EXPECT_TRUE(TempDirectory::read(tacit.directory().path() / "out/model.safetensors") == model);
}

TEST(ElasticJob, RespawnedRankRejoins) {
  const std::string run =
      tacit_program() + " run --method local --log-every 3000 --out out --steps " + steps(30000);
  // Rank 1 is killed midway through its first run.
  const std::string script = "if test $RANK = 1 && mkdir started 2>/dev/null; then " + run +
                             " & until test -e out/run.jsonl.partial; do sleep 0.05; done; sleep 0.2; "
                             "kill -9 $!; kill -9 $$; fi; exec " +
                             run;
  const Program tacit;
  const ProcessResult result = tacit({"launch", "--nproc-per-node", "3", "--min-ranks", "2", "--respawn", "1",
                                      "--no-python", "sh", "-c", script});
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_THAT(result.err, HasSubstr("has joined; continuing with 3"));
  EXPECT_THAT(result.out, HasSubstr("finished"));
}

// Each rank is the coordinator when it is stopped. After the last one, rank 0 is the coordinator again.
TEST(ElasticJob, EvictedRankRejoins) {
  Job job({tacit_program(), "run", "--backend", "tcp(heartbeat_timeout_s=2)", "--steps", "100000000",
           "--log-every", "500", "--min-ranks", "2", "--out", "out"},
          3);
  job.start();
  job.wait_for_metrics();
  for (int victim = 0; victim < 3; ++victim) {
    const int next = (victim + 1) % 3;
    job.signal(victim, SIGSTOP);
    ASSERT_TRUE(wait_for_stderr(job, next, "; continuing with 2")) << job.err(next);
    job.signal(victim, SIGCONT);
    ASSERT_TRUE(wait_for_stderr(job, next, "has joined; continuing with 3")) << job.err(victim);
    EXPECT_THAT(job.err(victim), HasSubstr("; rejoining"));
  }
}

TEST(ElasticJob, RestartAfterCompletionSucceeds) {
  const Program tacit;
  const std::vector<std::string> args = {"run", "--steps", "20", "--out", "out", "--resume", "auto"};
  EXPECT_EQ(tacit(args).code, 0);
  const ProcessResult replayed = tacit(args);
  EXPECT_EQ(replayed.code, 0) << replayed.err;
  EXPECT_THAT(replayed.err, HasSubstr("the run in out has already finished"));
  EXPECT_EQ(tacit({"run", "--steps", "40", "--out", "out", "--resume", "auto"}).code,
            2);  // the run saved no checkpoint
}

TEST(ElasticJob, SigtermToOneRankLeavesJobRunning) {
  Job job({tacit_program(), "run", "--method", "gossip-pga", "--steps", steps(12000), "--log-every",
           steps(500), "--trace", "1..3", "--min-ranks", "2", "--out", "out"},
          4);
  job.start();
  job.wait_for_metrics();
  job.signal(2, SIGTERM);
  const std::vector<ProcessResult> results = job.finish(200);
  EXPECT_EQ(results[2].code, 128 + SIGTERM);
  EXPECT_THAT(results[2].err, HasSubstr("the other ranks continue"));
  for (const std::size_t rank : {0U, 1U, 3U}) EXPECT_EQ(results[rank].code, 0) << results[rank].err;
  EXPECT_THAT(results[0].err, HasSubstr("has left; continuing with 3"));
  EXPECT_THAT(results[0].out, HasSubstr("finished"));
}

TEST(ElasticJob, SigtermToAllRanksStopsJobWithCheckpoint) {
  Job job({tacit_program(), "run", "--method", "local", "--steps", "1000000", "--log-every", "500",
           "--min-ranks", "2", "--out", "out"},
          4);
  job.start();
  job.wait_for_metrics();
  for (int rank = 0; rank < 4; ++rank) job.signal(rank, SIGTERM);
  for (const ProcessResult& results : job.finish(30)) EXPECT_EQ(results.code, 128 + SIGTERM) << results.err;
  const auto left = newest_checkpoint(job.directory().path() / "out");
  ASSERT_TRUE(left);
  EXPECT_EQ(left->nodes, 4);
}

TEST(ElasticJob, FailsBelowMinRanks) {
  Job job({tacit_program(), "run", "--backend", "tcp(heartbeat_timeout_s=0.5)", "--steps", "1000000",
           "--log-every", "500", "--min-ranks", "3", "--out", "out"},
          3);
  job.start();
  job.wait_for_metrics();
  job.signal(1, SIGKILL);
  const std::vector<ProcessResult> results = job.finish(30);
  for (const std::size_t rank : {0U, 2U}) {
    EXPECT_EQ(results[rank].code, 2);
    EXPECT_THAT(results[rank].err, HasSubstr("2 of 3 ranks remain, but 3 are required"));
  }
}

}  // namespace
}  // namespace tacit::test::members_test
