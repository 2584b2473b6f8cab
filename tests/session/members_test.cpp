// Runs whose nodes go and come.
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

class EveryMember : public testing::TestWithParam<std::string> {};

TEST_P(EveryMember, GoOnWithoutOthersAndWithNewOnes) {
  std::size_t changes = 0;
  for (const int seed : {1, 2, 3}) {
    SCOPED_TRACE(seed);
    const ScratchFolder folder, copy;
    const Played first =
        played(GetParam(), fmt::format("sim(nodes=8, losses=0.01, joins=0.1, seed={})", seed), folder);
    changes += first.changes.size();
    EXPECT_EQ(first.summary.last.step, 60);
    EXPECT_TRUE(std::isfinite(first.summary.last.loss));
    if (make_method(load_recipe(GetParam())).keeps_models_equal()) {
      EXPECT_LT(first.summary.last.consensus, 1e-9);
    }
    const Played again =
        played(GetParam(), fmt::format("sim(as=\"{}\")", (folder.path() / "run.jsonl").string()), copy);
    EXPECT_EQ(again.changes.size(), first.changes.size());
    EXPECT_TRUE(again.model == first.model) << "the record plays to another model";
  }
  EXPECT_GT(changes, 3U);
}

INSTANTIATE_TEST_SUITE_P(Library, EveryMember, testing::ValuesIn(recipe_names()), [](const auto& one) {
  std::string name = one.param;
  std::replace(name.begin(), name.end(), '-', '_');
  return name;
});

// What a seed draws: a recipe, how many nodes, and who of them goes and comes.
struct Story {
  explicit Story(long seed) {
    static const auto recipes = [] {
      std::vector<std::pair<std::string, Recipe>> all;
      for (const std::string& one : recipe_names()) {
        if (one != "auto") all.emplace_back(one, parse_recipe(shortened(one)));  // it goes by the clock
      }
      return all;
    }();
    const Key draw = Key(static_cast<std::uint64_t>(seed)).at(Purpose::membership);
    std::tie(name, recipe) = recipes[draw.at(0).below(recipes.size())];
    const double losses = std::array{0.003, 0.01, 0.03}[draw.at(1).below(3)];
    const std::size_t nodes = name == "hierarchical" ? 8 : 2 + draw.at(2).below(8);
    events = fmt::format("(nodes={}, losses={}, joins=0.1, seed={})", nodes, losses, seed);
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
    } catch (const Error& error) {  // which is the truth
      EXPECT_THAT(error.what(), HasSubstr("all nodes were lost at once"));
    }
  }
}

// 37 numbers, most of them a matrix, and batches that differ from node to node and from step to step. Nothing
// pulls two models together, so a difference stays. It keeps the last model that was evaluated.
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

// Without files: seeds are counted in millions.
Played played(const Method& method, const Task& task, World& world) {
  const auto work = task.on(world.nodes(), Key(0));
  Run run(method, task, *work, world);
  run.options = {.steps = 60, .sample = 20};
  Changes changes;
  Sink* const sinks[] = {&changes};
  return {run.train(sinks, StopFlag()), changes.all, ""};
}

// The lines of its run.jsonl that it is played again by.
std::string record_of(const Played& run) {
  std::string text = fmt::format("{{\"type\":\"run\",\"nodes\":{}}}\n", run.summary.info.nodes);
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
    played(method, Wandering(again), *worlds().make(fmt::format("sim(as=\"{}\")", record)));
    EXPECT_EQ(first.summary.last.step, 60);
    EXPECT_EQ(again, model) << "the record plays to another model";
    const bool ends_with_average = story.recipe.schedule.name == "every" && story.recipe.lag == 0;
    if (ends_with_average || method.keeps_models_equal()) {
      EXPECT_LT(first.summary.last.consensus, 1e-9) << "the models differ";
    }
  });
}

TEST(Members, PlayAgainToTheSameModelWhateverHappens) {
  play_again_what_happens_in("sim", 200);
}

TEST(Members, OnThreadsPlayAgainToTheSameModel) {
  play_again_what_happens_in("threads", 40);
}

// Only member 2 came to the end of generation 2, and it was lost before the others had its model.
TEST(Members, GoBackInARecordToWhereTheSurvivorsWere) {
  const ScratchFolder folder;
  const RecordedRun run = read_turns(folder.write("run.jsonl", R"({"type":"run","nodes":5}
{"type":"members","generation":2,"cut_in":1,"members":[0,1,2,3],"places":[117,134,120,120]}
{"type":"members","generation":3,"cut_in":2,"members":[0,1,2],"places":[5,5,7]}
{"type":"members","generation":4,"cut_in":1,"members":[0,1],"places":[0,0]}
)"));
  ASSERT_EQ(run.turns.size(), 1U);
  EXPECT_THAT(run.turns[0].places, testing::ElementsAre(117, 134));
}

TEST(Members, AreCountedInTheMetricsAndGoOnWithARecordThatWasFinishedMeanwhile) {
  const ScratchFolder folder;
  const MemberChange last = played("local", "sim(nodes=8, losses=0.01, least=1)", folder).changes.back();
  RunFile file(folder.path());
  file.read_on();
  const std::string text = prometheus_text(std::array{&file.record()}), run = folder.path().filename();
  EXPECT_THAT(text, HasSubstr(fmt::format("tacit_members{{run=\"{}\"}} {}\n", run, last.members.size())));
  EXPECT_THAT(text, HasSubstr(fmt::format("_generation{{run=\"{}\"}} {}\n", run, last.generation)));
  const auto now = std::filesystem::file_time_type::clock::now();
  EXPECT_EQ(told_before(folder.path(), now - std::chrono::hours(1)), 60);
  EXPECT_EQ(told_before(folder.path(), now + std::chrono::hours(1)), std::nullopt);
}

// All nodes learn the same: steps of the same length, or towards a point, from wherever they are.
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
      EXPECT_EQ(at.nodes, nodes) << "its data are laid out for others";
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
      std::make_unique<OneForAll>(recipe == "sgp-push");  // a model of small mass makes long steps
  draw_again(workload, 0);
  const Played all = played(recipe, workload, folder);
  End end{std::vector<float>(workload.task->layout().size()), all.summary.last.averages};
  const std::size_t bytes = end.x.size() * sizeof(float);
  std::memcpy(end.x.data(), all.model.data() + all.model.size() - bytes, bytes);
  return end;
}

// By how much of its way a model may be elsewhere where members have gone and come: gradients are computed
// again, but of steps since the last round of models some are lost, and what codecs remember with those who
// go.
double most_apart(const Recipe& recipe) {
  const Method method = make_method(recipe);
  const std::string& gradients = recipe.gradients.name;
  const bool says_little =
      gradients.ends_with('k') || gradients == "sign" || recipe.global_codec.name == "chunk_topk";
  const bool has_few_rounds = recipe.lag > 0 || method.outer_on == OuterOn::gossip;
  if (says_little || has_few_rounds) return 1;
  return method.keeps_models_equal() ? 0.005 : 0.3;
}

// Then it does not matter who goes and who comes.
TEST(Members, LearnAsIfNothingHadHappenedWhereAllLearnTheSame) {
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
    EXPECT_NEAR(found.averages, averages, 1);  // one that is cut short may come with the next one
  });
}

// Waits for it for up to a minute.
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

TEST(MembersOfAJob, GoOnWhereARankIsKilledAndThenTheFirst) {
  const std::vector<std::string> words = {"run",      "--method", "gossip-pga", "--steps", steps(9000),
                                          "--sample", steps(500), "--out",      "mine"};
  std::vector<std::string> command = {tacit_program()};
  command.insert(command.end(), words.begin(), words.end());
  command.insert(command.end(), {"--least", "1"});
  Job job(command, 4);
  job.start();
  job.await_samples();
  job.signal(2, SIGKILL);
  ASSERT_TRUE(tells(job, 0, "; 3 go on")) << job.err(0);
  job.signal(0, SIGKILL);
  const std::vector<Ran> ended = job.finish(200);
  EXPECT_EQ(ended[1].code, 0) << ended[1].err;
  EXPECT_EQ(ended[3].code, 0) << ended[3].err;
  EXPECT_THAT(ended[1].err, HasSubstr("; 2 go on"));
  EXPECT_THAT(ended[1].out, HasSubstr("finished"));

  const Program tacit;
  std::vector<std::string> replay = words;
  replay.insert(replay.end(),
                {"--world", "sim(as=\"" + (job.folder().path() / "mine/run.jsonl").string() + "\")"});
  const Ran again = tacit(replay);
  EXPECT_EQ(again.code, 0) << again.err;
  const std::string model = ScratchFolder::read(job.folder().path() / "mine/model.safetensors");
  EXPECT_FALSE(model.empty());
  EXPECT_TRUE(ScratchFolder::read(tacit.folder().path() / "mine/model.safetensors") == model);
}

TEST(MembersOfAJob, AreStartedAgainAndJoin) {
  const std::string run =
      tacit_program() + " run --method local --sample 3000 --out mine --steps " + steps(30000);
  // The first time rank 1 is killed on its way.
  const std::string script = "if test $RANK = 1 && mkdir begun 2>/dev/null; then " + run +
                             " & until test -e mine/run.jsonl.partial; do sleep 0.05; done; sleep 0.2; "
                             "kill -9 $!; kill -9 $$; fi; exec " +
                             run;
  const Program tacit;
  const Ran ran = tacit({"launch", "-n", "3", "--least", "2", "--respawn", "1", "--", "sh", "-c", script});
  EXPECT_EQ(ran.code, 0) << ran.err;
  EXPECT_THAT(ran.err, HasSubstr("has joined; 3 go on"));
  EXPECT_THAT(ran.out, HasSubstr("finished"));
}

// Each in its turn is the centre when it is stopped. The last finds rank 0 in that place again.
TEST(MembersOfAJob, JoinAgainByThemselvesWhereTheyWereStoppedForTooLong) {
  Job job({tacit_program(), "run", "--world", "tcp(silence_s=2)", "--steps", "100000000", "--sample", "500",
           "--least", "2", "--out", "mine"},
          3);
  job.start();
  job.await_samples();
  for (int victim = 0; victim < 3; ++victim) {
    const int next = (victim + 1) % 3;
    job.signal(victim, SIGSTOP);
    ASSERT_TRUE(tells(job, next, "; 2 go on")) << job.err(next);
    job.signal(victim, SIGCONT);
    ASSERT_TRUE(tells(job, next, "has joined; 3 go on")) << job.err(victim);
    EXPECT_THAT(job.err(victim), HasSubstr("it joins them again"));
  }
}

TEST(MembersOfAJob, EndWellWhereTheyAreStartedAgainAfterItsEnd) {
  const Program tacit;
  const std::vector<std::string> words = {"run", "--steps", "20", "--out", "mine", "--resume", "auto"};
  EXPECT_EQ(tacit(words).code, 0);
  const Ran again = tacit(words);
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_THAT(again.err, HasSubstr("the run in mine has come to its end"));
  EXPECT_EQ(tacit({"run", "--steps", "40", "--out", "mine", "--resume", "auto"}).code,
            2);  // it left no checkpoint
}

TEST(MembersOfAJob, LeaveWhereTheyAloneAreToldToEnd) {
  Job job({tacit_program(), "run", "--method", "gossip-pga", "--steps", steps(12000), "--sample", steps(500),
           "--trace", "1..3", "--least", "2", "--out", "mine"},
          4);
  job.start();
  job.await_samples();
  job.signal(2, SIGTERM);
  const std::vector<Ran> ended = job.finish(200);
  EXPECT_EQ(ended[2].code, 128 + SIGTERM);
  EXPECT_THAT(ended[2].err, HasSubstr("the others go on"));
  for (const std::size_t rank : {0U, 1U, 3U}) EXPECT_EQ(ended[rank].code, 0) << ended[rank].err;
  EXPECT_THAT(ended[0].err, HasSubstr("has left; 3 go on"));
  EXPECT_THAT(ended[0].out, HasSubstr("finished"));
}

TEST(MembersOfAJob, StopTogetherWhereAllAreToldToEnd) {
  Job job({tacit_program(), "run", "--method", "local", "--steps", "1000000", "--sample", "500", "--least",
           "2", "--out", "mine"},
          4);
  job.start();
  job.await_samples();
  for (int rank = 0; rank < 4; ++rank) job.signal(rank, SIGTERM);
  for (const Ran& ended : job.finish(30)) EXPECT_EQ(ended.code, 128 + SIGTERM) << ended.err;
  const auto left = newest_checkpoint(job.folder().path() / "mine");
  ASSERT_TRUE(left);
  EXPECT_EQ(left->nodes, 4);
}

TEST(MembersOfAJob, EndWhereTooFewAreLeft) {
  Job job({tacit_program(), "run", "--world", "tcp(silence_s=0.5)", "--steps", "1000000", "--sample", "500",
           "--least", "3", "--out", "mine"},
          3);
  job.start();
  job.await_samples();
  job.signal(1, SIGKILL);
  const std::vector<Ran> ended = job.finish(30);
  for (const std::size_t rank : {0U, 2U}) {
    EXPECT_EQ(ended[rank].code, 2);
    EXPECT_THAT(ended[rank].err, HasSubstr("2 of 3 ranks are left, and 3 must be there to go on"));
  }
}

}  // namespace
}  // namespace tacit::test::members_test
