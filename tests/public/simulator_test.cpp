#include "helpers.h"

namespace public_test {
namespace {

using tacit::Codec, tacit::Method, tacit::Schedule, tacit::Topology;

TEST(PublicMethod, TypedValuesEqualTheirSpecStrings) {
  const std::pair<Method, const char*> pairs[] = {
      {Method::gossip_pga(), "gossip-pga"},
      {Method::gossip_aga(), "gossip-aga"},
      {Method::lupa(), "lupa"},
      {Method::lupa_fixed(8), "lupa-fixed(batch=8)"},
      {Method::adpsgd(), "adpsgd"},
      {Method::parallel(), "parallel"},
      {Method::diloco(20), "diloco(period=20)"},
      {Method::local(Schedule::adpsgd()), "adpsgd"},
      {Method::local(Schedule::lupa()), "lupa"},
      {Method::local(Schedule::warmup(1000, Schedule::every(16))), "post-local"},
      {Method::gossip(Topology::one_peer(), Schedule::aga()), "gossip-aga"},
      {Method::gossip(Topology::ring(), Schedule::every(8)), "gossip-pga(period=8, topology=ring)"},
      {Method::parallel(Codec::topk(0.01)), "topk"},
      {Method::local(Schedule::every(6)).with_average_codec(Codec::int8()), "local-int8"},
      {Method::gossip(Topology::one_peer()).with_gossip_codec(Codec::bf16()), "gossip-bf16"}};
  for (const auto& [typed, text] : pairs) EXPECT_EQ(simulate(typed).model, simulate(text).model) << text;
}

TEST(PublicMethod, AllTypedComponentsExist) {
  for (const Topology& topology : {Topology::grid(), Topology::torus(), Topology::hypercube(),
                                   Topology::exponential(), Topology::complete(), Topology::random(4)})
    EXPECT_NEAR(simulate(Method::gossip(topology), 8).model[0], 1, 0.01) << topology.text();
  for (const Codec& codec : {Codec::sign(), Codec::qsgd(4), Codec::powersgd(2)})
    EXPECT_NEAR(simulate(Method::parallel(codec)).model[0], 1, 0.05) << codec.text();
  EXPECT_NEAR(simulate(Method::automatic()).model[0], 1, 0.05);
}

TEST(PublicMethod, A2sgdSendsNoModel) {
  EXPECT_EQ(simulate(Method::a2sgd()).records.back().averages, 0);
}

TEST(PublicSimulator, MatchesGradientDescent) {
  std::vector<float> x = {0, 4};
  const auto to_node = [](int node, long /*step*/, std::span<const float> at, std::span<float> result) {
    for (std::size_t i = 0; i < at.size(); ++i) result[i] += at[i] - static_cast<float>(node);
    return 0.0;
  };
  const auto records = tacit::simulate(Method::parallel(), {to_node, [](auto at) { return at[1]; }}, x,
                                       {.nodes = 3, .steps = 2, .optimizer = "sgd(lr=0.5)", .step_ms = 10});
  EXPECT_THAT(x, testing::ElementsAre(0.75, 1.75));
  EXPECT_EQ(records.back().step, 2);
  EXPECT_EQ(records.back().loss, 1.75);
  EXPECT_NEAR(records.back().time_s, 0.02, 0.001);
}

TEST(PublicSimulator, RethrowsTheObjectivesExceptionAndKeepsTheParameters) {
  std::vector<float> x(4, 3);
  const auto failing = [](int node, long step, std::span<const float> at, std::span<float> result) {
    return step < 50 ? gradient(node, step, at, result) : throw std::out_of_range("no data");
  };
  EXPECT_THROW(tacit::simulate(Method::gossip_pga(), {failing}, x), std::out_of_range);
  EXPECT_THAT(x, testing::Each(3));
}

TEST(PublicSimulator, WritesARunLog) {
  const Scratch scratch;
  std::vector<float> x(4);
  tacit::simulate(Method::lupa(), {gradient}, x, {.steps = 20, .output_dir = scratch.path / "run"});
  EXPECT_TRUE(exists(scratch.path / "run/run.jsonl"));
}

}  // namespace
}  // namespace public_test
