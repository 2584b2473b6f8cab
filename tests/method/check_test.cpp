#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "base/error.h"
#include "error_of.h"
#include "method/recipe.h"
#include "optimizers/optimizers.h"
#include "runner/run.h"
#include "simulator/backends.h"
#include "temp_directory.h"

namespace tacit::check_test {
namespace {

using testing::Contains;
using testing::HasSubstr;
using testing::IsEmpty;
using testing::Not;

std::vector<std::string> warnings_for(const std::string& recipe, int nodes = 8) {
  const MethodConfig method = make_method(parse_recipe(recipe));
  return check(method, tasks().make("quadratic(dim=4)")->traits(), nodes);
}

std::string error_for(const std::string& recipe, int nodes = 8) {
  return test::error_of([&] { return warnings_for(recipe, nodes); });
}

TEST(Check, RejectsInvalidCombinationsAndSuggestsAFix) {
  EXPECT_THAT(error_for("group_size = 3"), HasSubstr("use a divisor of 8"));
  EXPECT_THAT(error_for("topology = \"hypercube\"", 6), HasSubstr("try 4 or 8"));
  EXPECT_THAT(error_for("delay = 1"), HasSubstr("set a topology or a schedule, or delay = 0"));
  EXPECT_THAT(error_for("delay = 3\nschedule = \"every(2)\""), HasSubstr("use delay <= 2"));
  EXPECT_THAT(error_for("delay = 1\nschedule = \"every(4)\"\noptimizer_state = \"average\""),
              HasSubstr("or delay = 0"));
  EXPECT_THAT(error_for("outer = \"slowmo\""), HasSubstr("add schedule"));
  EXPECT_THAT(error_for("schedule = \"every(4)\"\nouter_every = 2"), HasSubstr("outer_every = 1"));
  EXPECT_THAT(error_for("optimizer_state = \"reset\""), HasSubstr("use \"keep\""));
}

TEST(Check, RejectsAdaptiveScheduleWithStackedTrials) {
  const MethodConfig method = make_method(parse_recipe("schedule = \"aga\""));
  EXPECT_THROW(check(method, tasks().make("logistic(trials=2)")->traits(), 8), RuntimeError);
  EXPECT_NO_THROW(check(method, tasks().make("logistic(trials=1)")->traits(), 8));
}

TEST(Check, RejectsInapplicableCodecs) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(error_for("codec = \"bf16\""), HasSubstr("set a topology"));
  EXPECT_THAT(error_for("consensus_step_size = 0.5"), HasSubstr("set a topology"));
  EXPECT_THAT(error_for(ring + "consensus_step_size = 0"), HasSubstr("above 0"));
  EXPECT_THAT(error_for("topology = \"push\"\nconsensus_step_size = 0.5"),
              HasSubstr("use consensus_step_size = 1"));
  for (const std::string codec : {"two_means", "powersgd"}) {
    EXPECT_THAT(error_for(ring + "codec = \"" + codec + "\""), HasSubstr("is for gradients")) << codec;
  }
  EXPECT_THAT(error_for("global_codec = \"int8\""), HasSubstr("add schedule"));
  EXPECT_THAT(error_for("schedule = \"every(4)\"\nglobal_codec = \"two_means\""), HasSubstr("use int8"));
  EXPECT_THAT(error_for("schedule = \"variance\"\nglobal_codec = \"topk\""), HasSubstr("too lossy"));
  EXPECT_THAT(error_for("schedule = \"every(4)\"\nglobal_codec = \"powersgd\"\ndelay = 1"),
              HasSubstr("two passes"));
}

TEST(Check, ValidatesGossipEvery) {
  EXPECT_THAT(error_for("gossip_every = 5"), HasSubstr("set a topology, or gossip_every = 1"));
  EXPECT_THAT(error_for("topology = \"ring\"\ngossip_every = 2\ndelay = 3"), HasSubstr("use delay <= 2"));
  EXPECT_THAT(warnings_for("topology = \"ring\"\ngossip_every = 10\nschedule = \"every(5)\""),
              Contains(HasSubstr("replaces every gossip round")));
}

TEST(Check, ValidatesOuterStepsOnGossip) {
  const std::string pairs = "topology = \"pairs\"\ngossip_every = 10\nouter_on = \"gossip\"\n";
  const std::string ball = pairs + "outer = \"heavy_ball\"\n";
  EXPECT_THAT(error_for(ball), HasSubstr("no error"));
  EXPECT_THAT(error_for("outer_on = \"gossip\"\nouter = \"heavy_ball\""), HasSubstr("set a topology"));
  EXPECT_THAT(error_for(pairs), HasSubstr("use outer = \"heavy_ball\""));
  EXPECT_THAT(error_for(ball + "delay = 1"), HasSubstr("use delay = 0"));
  EXPECT_THAT(error_for(ball + "schedule = \"variance\""), HasSubstr("no shared model"));
  EXPECT_THAT(error_for(ball + "schedule = \"every(50)\"\nglobal_codec = \"int8\""),
              HasSubstr("no shared model"));
  EXPECT_THAT(error_for(ball + "schedule = \"every(15)\""), HasSubstr("use schedule = \"every(100)\""));
  EXPECT_THAT(error_for("schedule = \"every(9)\"\nouter = \"velocity\""),
              HasSubstr("use outer_on = \"gossip\""));
}

TEST(Check, RejectsUnsupportedChocoConfigurations) {
  const std::string choco = "codec = \"topk(density=0.1)\"\nconsensus_step_size = 0.3\ntopology = ";
  for (const std::string graph : {"one_peer", "matcha", "exponential"}) {
    EXPECT_THAT(error_for(choco + "\"" + graph + "\""), HasSubstr("same symmetric weights")) << graph;
  }
  EXPECT_THAT(error_for(choco + "\"ring\"\ndelay = 1"), HasSubstr("use delay = 0"));
  EXPECT_THAT(
      error_for(
          "topology = \"ring\"\ncodec = \"randk(density=0.1, unbiased=true)\"\nconsensus_step_size = 0.1"),
      HasSubstr("at any step size"));
  EXPECT_THAT(error_for(choco + "\"ring\""), HasSubstr("no error"));
}

TEST(Check, RejectsInapplicableCorrections) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(error_for("correction = \"d2\""), HasSubstr("set a topology"));
  EXPECT_THAT(error_for("gradients = \"dense\"\ncorrection = \"tracking\"\n" + ring),
              HasSubstr("no bias to correct"));
  EXPECT_THAT(error_for(ring + "correction = \"d2\"\ndelay = 1"), HasSubstr("use delay = 0"));
  EXPECT_THAT(error_for(ring + "correction = \"tracking\"\ncodec = \"bf16\""), HasSubstr("exact messages"));
  EXPECT_THAT(error_for("topology = \"one_peer\"\ncorrection = \"d2\""), HasSubstr("same symmetric weights"));
  EXPECT_THAT(error_for(ring + "correction = \"d2\""), HasSubstr("use consensus_step_size = 0.5"));
  EXPECT_THAT(error_for(ring + "correction = \"d2\"\nconsensus_step_size = 0.5"), HasSubstr("no error"));
  EXPECT_THAT(error_for(ring + "correction = \"d2\"", 7), HasSubstr("no error"));
}

TEST(Check, RejectsInvalidFragmentsAndMerge) {
  const std::string two = "fragments = 2\nschedule = ";
  EXPECT_THAT(error_for(two + "\"aga\""), HasSubstr("fixed period"));
  EXPECT_THAT(error_for(two + "\"every(7)\""), HasSubstr("every(8)"));
  EXPECT_THAT(error_for(two + "\"every(8)\"\ndelay = 5"), HasSubstr("use delay <= 4"));
  EXPECT_THAT(error_for(two + "\"every(8)\"\ntopology = \"ring\""), HasSubstr("topology = \"none\""));
  EXPECT_THAT(error_for(two + "\"every(8)\"\nouter = \"slowmo\"\nouter_every = 2"),
              HasSubstr("outer_every = 1"));
  EXPECT_THAT(error_for(two + "\"every(8)\"\noptimizer_state = \"reset\""),
              HasSubstr("optimizer_state = \"keep\""));
  EXPECT_THAT(error_for("fragments = 8\nschedule = \"every(8)\""), HasSubstr("use fewer fragments"));
  EXPECT_THAT(error_for("merge = 0.5"), HasSubstr("add schedule"));
  EXPECT_THAT(error_for("merge = 1\nschedule = \"every(8)\""), HasSubstr("below 1"));
}

TEST(Check, WarnsAboutUnsuitableCodecs) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(warnings_for("gradients = \"two_means\""), Contains(HasSubstr("drift apart")));
  EXPECT_THAT(warnings_for("gradients = \"two_means\"\nschedule = \"every(8)\""),
              Contains(HasSubstr("non-IID data")));
  EXPECT_THAT(warnings_for("gradients = \"two_means\"\nschedule = \"every(8)\""),
              Not(Contains(HasSubstr("drift"))));
  EXPECT_THAT(warnings_for("gradients = \"sign\""), Contains(HasSubstr("larger model")));
  EXPECT_THAT(warnings_for("gradients = \"fp16\""), Contains(HasSubstr("scale the loss")));
  const std::string barely_sparse = "schedule = \"every(8)\"\nglobal_codec = \"topk(density=0.9)\"";
  EXPECT_THAT(warnings_for(barely_sparse + "\ndelay = 2"), Contains(HasSubstr("dense average needs")));
  EXPECT_THAT(warnings_for(barely_sparse), Not(Contains(HasSubstr("dense average needs"))));
  EXPECT_THAT(warnings_for(ring + "codec = \"bf16\""), Contains(HasSubstr("the mean is preserved")));
  EXPECT_THAT(warnings_for(ring + "codec = \"sign\""),
              Contains(HasSubstr("use consensus_step_size = 0.51 or less")));
  EXPECT_THAT(warnings_for(ring + "codec = \"topk(density=0.05)\"\nconsensus_step_size = 0.3"),
              Contains(HasSubstr("use consensus_step_size = 0.22")));
  EXPECT_THAT(warnings_for(ring + "codec = \"topk(density=0.05)\"\nconsensus_step_size = 0.2"), IsEmpty());
}

TEST(Check, WarnsAboutConflictingPolicies) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(warnings_for("schedule = \"warmup(steps=9, then=never)\""), Contains(HasSubstr("drift apart")));
  EXPECT_THAT(warnings_for("schedule = \"aga\"\nouter = \"slowmo\""), Contains(HasSubstr("constant period")));
  EXPECT_THAT(warnings_for(ring + "schedule = \"variance\""), Contains(HasSubstr("gossip reduces it")));
  EXPECT_THAT(warnings_for(ring + "correction = \"tracking\"\ninner = \"sgd(momentum=0.9)\""),
              Contains(HasSubstr("no convergence guarantee")));
  EXPECT_THAT(warnings_for("topology = \"push\"\ncorrection = \"tracking\""),
              Contains(HasSubstr("low learning rates")));
  EXPECT_THAT(warnings_for("fragments = 2\nschedule = \"every(8)\"\ndelay = 1"),
              Contains(HasSubstr("are discarded")));
}

TEST(Check, WarnsAboutCorrectionsOnIidData) {
  const MethodConfig method = make_method(parse_recipe("topology = \"ring\"\ncorrection = \"tracking\""));
  EXPECT_THAT(check(method, tasks().make("quadratic(heterogeneity=0)")->traits(), 8),
              Contains(HasSubstr("no benefit")));
  EXPECT_THAT(check(method, tasks().make("mlp(iid_fraction=0)")->traits(), 8), IsEmpty());
}

TEST(Run, WarnsIfEveryLogRecordFallsOnAnAverage) {
  const auto warnings = [](long log_every) {
    const MethodConfig method = make_method(parse_recipe("schedule = \"every(4)\""));
    const auto task = tasks().make("quadratic(dim=4)");
    const auto backend = backends().make("sim(nodes=4)");
    const auto work = task->shard(4, Key(0));
    tacit::TaskRun run(method, *task, *work, *backend);
    run.set_options({.steps = 20, .log_every = log_every});
    return run.info.warnings;
  };
  EXPECT_THAT(warnings(8), Contains(HasSubstr("log every 7 steps")));
  EXPECT_THAT(warnings(7), IsEmpty());
}

TEST(Check, WarnsAboutInefficientRecipes) {
  EXPECT_THAT(warnings_for(""), Contains(HasSubstr("every node trains alone")));
  EXPECT_THAT(warnings_for("topology = \"grid\"", 7), Contains(HasSubstr("prime")));
  EXPECT_THAT(warnings_for("topology = \"ring\"", 64), Contains(HasSubstr("Gossip-PGA")));
  EXPECT_THAT(warnings_for("gradients = \"dense\"\ntopology = \"ring\""),
              Contains(HasSubstr("topology only adds")));
  EXPECT_THAT(warnings_for("gradients = \"dense\"\ngroup_size = 2"), Contains(HasSubstr("group_size")));
  EXPECT_THAT(warnings_for("gradients = \"dense\"\nschedule = \"every(4)\""),
              Contains(HasSubstr("schedule only adds")));
  EXPECT_THAT(warnings_for("schedule = \"every(4)\"\nouter = \"slowmo\""), Contains(HasSubstr("compounds")));
  EXPECT_THAT(warnings_for("schedule = \"every(4)\"\noptimizer_state = \"reset\""),
              Contains(HasSubstr("has no state to reset")));
  EXPECT_THAT(warnings_for("topology = \"one_peer\"\nschedule = \"every(6)\""), IsEmpty());
}

TEST(Recipe, RoundTripsThroughPrintAndParse) {
  for (const BuiltinRecipe& builtin : library()) {
    const std::string text = print(parse_recipe(builtin.text, builtin.name));
    EXPECT_EQ(print(parse_recipe(text)), text) << builtin.name;
    EXPECT_FALSE(parse_recipe(text).description.empty()) << builtin.name;
  }
}

}  // namespace
}  // namespace tacit::check_test
