#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "base/error.h"
#include "method/method.h"
#include "method/recipe.h"
#include "refusal.h"
#include "scratch_folder.h"
#include "runner/run.h"

namespace tacit::check_test {
namespace {

using testing::Contains;
using testing::HasSubstr;
using testing::IsEmpty;
using testing::Not;

std::vector<std::string> checked(const std::string& recipe, int nodes = 8) {
  const Method method = make_method(parse_recipe(recipe));
  return check(method, tasks().make("quadratic(dim=4)")->traits(), nodes);
}

std::string refusal(const std::string& recipe, int nodes = 8) {
  return test::refusal_of([&] { return checked(recipe, nodes); });
}

TEST(Check, RefusesWhatCannotWorkAndSaysWhatToUse) {
  EXPECT_THAT(refusal("groups = 3"), HasSubstr("take a divisor of 8"));
  EXPECT_THAT(refusal("topology = \"hypercube\"", 6), HasSubstr("try 4 or 8"));
  EXPECT_THAT(refusal("lag = 1"), HasSubstr("give a topology or a schedule, or lag = 0"));
  EXPECT_THAT(refusal("lag = 3\nschedule = \"every(2)\""), HasSubstr("take lag <= 2"));
  EXPECT_THAT(refusal("lag = 1\nschedule = \"every(4)\"\nmomentum = \"average\""), HasSubstr("or lag = 0"));
  EXPECT_THAT(refusal("outer = \"slowmo\""), HasSubstr("add schedule"));
  EXPECT_THAT(refusal("schedule = \"every(4)\"\nouter_every = 2"), HasSubstr("outer_every = 1"));
  EXPECT_THAT(refusal("momentum = \"reset\""), HasSubstr("take \"keep\""));
}

TEST(Check, RefusesToLetStackedTrialsDecideTogether) {
  const Method method = make_method(parse_recipe("schedule = \"aga\""));
  EXPECT_THROW(check(method, tasks().make("logistic(trials=2)")->traits(), 8), Error);
  EXPECT_NO_THROW(check(method, tasks().make("logistic(trials=1)")->traits(), 8));
}

TEST(Check, RefusesCodecsWhereTheyCannotSpeak) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(refusal("codec = \"bf16\""), HasSubstr("give a topology"));
  EXPECT_THAT(refusal("consensus_step_size = 0.5"), HasSubstr("give a topology"));
  EXPECT_THAT(refusal(ring + "consensus_step_size = 0"), HasSubstr("above 0"));
  EXPECT_THAT(refusal("topology = \"push\"\nconsensus_step_size = 0.5"),
              HasSubstr("take consensus_step_size = 1"));
  for (const std::string codec : {"two_means", "powersgd"}) {
    EXPECT_THAT(refusal(ring + "codec = \"" + codec + "\""), HasSubstr("is for gradients")) << codec;
  }
  EXPECT_THAT(refusal("global_codec = \"int8\""), HasSubstr("add schedule"));
  EXPECT_THAT(refusal("schedule = \"every(4)\"\nglobal_codec = \"two_means\""), HasSubstr("take int8"));
  EXPECT_THAT(refusal("schedule = \"variance\"\nglobal_codec = \"topk\""), HasSubstr("says too little"));
  EXPECT_THAT(refusal("schedule = \"every(4)\"\nglobal_codec = \"powersgd\"\nlag = 1"),
              HasSubstr("two passes"));
}

TEST(Check, RefusesSeldomGossipThatNeverComes) {
  EXPECT_THAT(refusal("gossip_every = 5"), HasSubstr("give a topology, or gossip_every = 1"));
  EXPECT_THAT(refusal("topology = \"ring\"\ngossip_every = 2\nlag = 3"), HasSubstr("take lag <= 2"));
  EXPECT_THAT(checked("topology = \"ring\"\ngossip_every = 10\nschedule = \"every(5)\""),
              Contains(HasSubstr("takes the place of every round")));
}

TEST(Check, RefusesOuterStepsOnGossipThatNeedACommonAnchor) {
  const std::string pairs = "topology = \"pairs\"\ngossip_every = 10\nouter_on = \"gossip\"\n";
  const std::string ball = pairs + "outer = \"heavy_ball\"\n";
  EXPECT_THAT(refusal(ball), HasSubstr("nothing was refused"));
  EXPECT_THAT(refusal("outer_on = \"gossip\"\nouter = \"heavy_ball\""), HasSubstr("give a topology"));
  EXPECT_THAT(refusal(pairs), HasSubstr("take outer = \"heavy_ball\""));
  EXPECT_THAT(refusal(ball + "lag = 1"), HasSubstr("take lag = 0"));
  EXPECT_THAT(refusal(ball + "schedule = \"variance\""), HasSubstr("no common anchor"));
  EXPECT_THAT(refusal(ball + "schedule = \"every(50)\"\nglobal_codec = \"int8\""),
              HasSubstr("no common anchor"));
  EXPECT_THAT(refusal(ball + "schedule = \"every(15)\""), HasSubstr("take schedule = \"every(100)\""));
  EXPECT_THAT(refusal("schedule = \"every(9)\"\nouter = \"velocity\""),
              HasSubstr("take outer_on = \"gossip\""));
}

TEST(Check, RefusesPublicCopiesOnWeightsThatChange) {
  const std::string choco = "codec = \"topk(density=0.1)\"\nconsensus_step_size = 0.3\ntopology = ";
  for (const std::string graph : {"one_peer", "matcha", "exponential"}) {
    EXPECT_THAT(refusal(choco + "\"" + graph + "\""), HasSubstr("same symmetric weights")) << graph;
  }
  EXPECT_THAT(refusal(choco + "\"ring\"\nlag = 1"), HasSubstr("take lag = 0"));
  EXPECT_THAT(
      refusal(
          "topology = \"ring\"\ncodec = \"randk(density=0.1, unbiased=true)\"\nconsensus_step_size = 0.1"),
      HasSubstr("at any step size"));
  EXPECT_THAT(refusal(choco + "\"ring\""), HasSubstr("nothing was refused"));
}

TEST(Check, RefusesCorrectionsThatWouldNotCorrect) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(refusal("correct = \"d2\""), HasSubstr("give a topology"));
  EXPECT_THAT(refusal("gradients = \"dense\"\ncorrect = \"tracking\"\n" + ring),
              HasSubstr("no bias to correct"));
  EXPECT_THAT(refusal(ring + "correct = \"d2\"\nlag = 1"), HasSubstr("take lag = 0"));
  EXPECT_THAT(refusal(ring + "correct = \"tracking\"\ncodec = \"bf16\""), HasSubstr("exact messages"));
  EXPECT_THAT(refusal("topology = \"one_peer\"\ncorrect = \"d2\""), HasSubstr("same symmetric weights"));
  EXPECT_THAT(refusal(ring + "correct = \"d2\""), HasSubstr("take consensus_step_size = 0.5"));
  EXPECT_THAT(refusal(ring + "correct = \"d2\"\nconsensus_step_size = 0.5"),
              HasSubstr("nothing was refused"));
  EXPECT_THAT(refusal(ring + "correct = \"d2\"", 7), HasSubstr("nothing was refused"));
}

TEST(Check, RefusesFragmentsThatDoNotFit) {
  const std::string two = "fragments = 2\nschedule = ";
  EXPECT_THAT(refusal(two + "\"aga\""), HasSubstr("fixed period"));
  EXPECT_THAT(refusal(two + "\"every(7)\""), HasSubstr("every(8)"));
  EXPECT_THAT(refusal(two + "\"every(8)\"\nlag = 5"), HasSubstr("take lag <= 4"));
  EXPECT_THAT(refusal(two + "\"every(8)\"\ntopology = \"ring\""), HasSubstr("topology = \"none\""));
  EXPECT_THAT(refusal(two + "\"every(8)\"\nouter = \"slowmo\"\nouter_every = 2"),
              HasSubstr("outer_every = 1"));
  EXPECT_THAT(refusal(two + "\"every(8)\"\nmomentum = \"reset\""), HasSubstr("momentum = \"keep\""));
  EXPECT_THAT(refusal("fragments = 8\nschedule = \"every(8)\""), HasSubstr("take fewer fragments"));
  EXPECT_THAT(refusal("merge = 0.5"), HasSubstr("add schedule"));
  EXPECT_THAT(refusal("merge = 1\nschedule = \"every(8)\""), HasSubstr("below 1"));
}

TEST(Check, WarnsOfCodecsThatSeldomPay) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(checked("gradients = \"two_means\""), Contains(HasSubstr("drift apart")));
  EXPECT_THAT(checked("gradients = \"two_means\"\nschedule = \"every(8)\""),
              Contains(HasSubstr("unlike data")));
  EXPECT_THAT(checked("gradients = \"two_means\"\nschedule = \"every(8)\""),
              Not(Contains(HasSubstr("drift"))));
  EXPECT_THAT(checked("gradients = \"sign\""), Contains(HasSubstr("larger model")));
  EXPECT_THAT(checked("gradients = \"fp16\""), Contains(HasSubstr("scale the loss")));
  const std::string most = "schedule = \"every(8)\"\nglobal_codec = \"topk(density=0.9)\"";
  EXPECT_THAT(checked(most + "\nlag = 2"), Contains(HasSubstr("dense average takes")));
  EXPECT_THAT(checked(most), Not(Contains(HasSubstr("dense average takes"))));
  EXPECT_THAT(checked(ring + "codec = \"bf16\""), Contains(HasSubstr("the mean is kept")));
  EXPECT_THAT(checked(ring + "codec = \"sign\""),
              Contains(HasSubstr("take consensus_step_size = 0.51 or less")));
  EXPECT_THAT(checked(ring + "codec = \"topk(density=0.05)\"\nconsensus_step_size = 0.3"),
              Contains(HasSubstr("take consensus_step_size = 0.22")));
  EXPECT_THAT(checked(ring + "codec = \"topk(density=0.05)\"\nconsensus_step_size = 0.2"), IsEmpty());
}

TEST(Check, WarnsOfMethodsThatDisturbEachOther) {
  const std::string ring = "topology = \"ring\"\n";
  EXPECT_THAT(checked("schedule = \"warmup(steps=9, then=never)\""), Contains(HasSubstr("drift apart")));
  EXPECT_THAT(checked("schedule = \"aga\"\nouter = \"slowmo\""), Contains(HasSubstr("equally long")));
  EXPECT_THAT(checked(ring + "schedule = \"variance\""), Contains(HasSubstr("gossip shrinks it")));
  EXPECT_THAT(checked(ring + "correct = \"tracking\"\ninner = \"sgd(momentum=0.9)\""),
              Contains(HasSubstr("nothing is proved")));
  EXPECT_THAT(checked("topology = \"push\"\ncorrect = \"tracking\""), Contains(HasSubstr("low rates")));
  EXPECT_THAT(checked("fragments = 2\nschedule = \"every(8)\"\nlag = 1"), Contains(HasSubstr("thrown away")));
}

TEST(Check, WarnsOfCorrectionsWhereDataAreAlike) {
  const Method method = make_method(parse_recipe("topology = \"ring\"\ncorrect = \"tracking\""));
  EXPECT_THAT(check(method, tasks().make("quadratic(spread=0)")->traits(), 8), Contains(HasSubstr("nothing to gain")));
  EXPECT_THAT(check(method, tasks().make("mlp(mix=0)")->traits(), 8), IsEmpty());
}

TEST(Run, IsWarnedWhereEverySampleFallsOnAnAverage) {
  const auto warnings = [](long sample) {
    const Method method = make_method(parse_recipe("schedule = \"every(4)\""));
    const auto task = tasks().make("quadratic(dim=4)");
    const auto world = worlds().make("sim(nodes=4)");
    const auto work = task->on(4, Key(0));
    tacit::Run run(method, *task, *work, *world);
    run.set({.steps = 20, .sample = sample});
    return run.info.warnings;
  };
  EXPECT_THAT(warnings(8), Contains(HasSubstr("log every 7 steps")));
  EXPECT_THAT(warnings(7), IsEmpty());
}

TEST(Check, WarnsOfWhatSeldomPays) {
  EXPECT_THAT(checked(""), Contains(HasSubstr("every node trains alone")));
  EXPECT_THAT(checked("topology = \"grid\"", 7), Contains(HasSubstr("prime")));
  EXPECT_THAT(checked("topology = \"ring\"", 64), Contains(HasSubstr("Gossip-PGA")));
  EXPECT_THAT(checked("gradients = \"dense\"\ntopology = \"ring\""),
              Contains(HasSubstr("topology only costs")));
  EXPECT_THAT(checked("gradients = \"dense\"\ngroups = 2"), Contains(HasSubstr("groups")));
  EXPECT_THAT(checked("gradients = \"dense\"\nschedule = \"every(4)\""),
              Contains(HasSubstr("schedule only costs")));
  EXPECT_THAT(checked("schedule = \"every(4)\"\nouter = \"slowmo\""), Contains(HasSubstr("compounds")));
  EXPECT_THAT(checked("schedule = \"every(4)\"\nmomentum = \"reset\""),
              Contains(HasSubstr("has none to reset")));
  EXPECT_THAT(checked("topology = \"one_peer\"\nschedule = \"every(6)\""), IsEmpty());
}

TEST(Recipe, PrintsWhatItReads) {
  for (const LibraryRecipe& given : library()) {
    const std::string text = print(parse_recipe(given.text, given.name));
    EXPECT_EQ(print(parse_recipe(text)), text) << given.name;
    EXPECT_FALSE(parse_recipe(text).about.empty()) << given.name;
  }
}

TEST(Recipe, IsATextUnlessItIsANameOrAPath) {
  const ScratchFolder folder;
  EXPECT_FALSE(is_recipe_text("gossip-pga"));
  EXPECT_FALSE(is_recipe_text("runs/rate=0.1/recipe.toml"));
  EXPECT_FALSE(is_recipe_text(folder.write("rate=0.1", "")));
  EXPECT_TRUE(is_recipe_text("topology = \"file(path=ring.txt)\""));
  EXPECT_TRUE(is_recipe_text("lag = 0  # see\nagree = 4  # and mine.toml"));
  EXPECT_TRUE(is_recipe_text("about = \"" + std::string(5000, 'a') + "\""));
}

}  // namespace
}  // namespace tacit::check_test
