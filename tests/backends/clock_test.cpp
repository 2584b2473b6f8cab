// Checks simulated time against closed-form expressions.
#include "simulator/clock.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "harness.h"
#include "simulator/sim.h"

namespace tacit::test::clock_test {
namespace {

constexpr std::size_t dim = 1000;
constexpr double bytes = dim * sizeof(float);
constexpr double latency_s = 100e-6;
constexpr double s_per_byte = 8e-9 / 0.1;  // 0.1 Gbit/s is 80 ns per byte
constexpr double step_s = 2e-3;

double simulated_time(const std::string& recipe, int nodes, long steps, const std::string& extra_args = "") {
  const std::string backend =
      fmt::format("sim(nodes={}, latency_us=100, gbit_per_s=0.1, step_ms=2{})", nodes, extra_args);
  return run_case({recipe, "quadratic(dim=1000)", backend, steps, steps}).records.back().time_s;
}

TEST(Clock, ChargesOnlyComputeWithoutCommunication) {
  EXPECT_NEAR(simulated_time("stop_check_every = 1000", 4, 50), 50 * step_s, 1e-9);
}

TEST(Clock, QueuesRingMessagesOnEachLink) {
  const double step = step_s + 2 * bytes * s_per_byte + latency_s;
  EXPECT_NEAR(simulated_time("topology = \"ring\"\nstop_check_every = 1000", 8, 50), 50 * step, 1e-9);
}

TEST(Clock, ChargesOneMessageForOnePeerGossip) {
  const double step = step_s + bytes * s_per_byte + latency_s;
  EXPECT_NEAR(simulated_time("topology = \"one_peer\"\nstop_check_every = 1000", 8, 50), 50 * step, 1e-9);
}

TEST(Clock, ChargesAllReducesByAlgorithm) {
  const double sent = 2.0 * 7 / 8 * (bytes + 3 * 8) * s_per_byte;
  EXPECT_NEAR(simulated_time("gradients = \"dense\"", 8, 50), 50 * (step_s + 2 * latency_s + sent), 1e-9);
  EXPECT_NEAR(simulated_time("gradients = \"dense\"", 8, 50, ", all_reduce=ring"),
              50 * (step_s + 14 * latency_s + sent), 1e-9);
}

TEST(Clock, ChargesCodecsAtTheCopySpeed) {
  // Returns the time per step that compression adds if copying the model takes 1 ms, in milliseconds.
  const auto copies = [](const std::string& recipe, int nodes) {
    const std::string full = recipe + "\nstop_check_every = 1000";
    return 1e3 / 50 *
           (simulated_time(full, nodes, 50, ", copy_gb_per_s=0.004") -
            simulated_time(full, nodes, 50, ", copy_gb_per_s=0"));
  };
  EXPECT_EQ(copies("gradients = \"dense\"", 2), 0);
  EXPECT_EQ(copies("topology = \"ring\"", 4), 0);
  const auto cast = codecs().make("bf16"), topk = codecs().make("topk");
  const double pack = cast->encode_cost.vector_copies, unpack = cast->decode_cost.vector_copies;
  EXPECT_NEAR(copies("gradients = \"bf16\"", 2), pack + unpack, 1e-9);
  EXPECT_NEAR(copies("topology = \"ring\"\ncodec = \"bf16\"", 4), pack + 3 * unpack, 1e-9);
  // A message of 10 indices and values is a fiftieth of the model. Each node decodes two.
  EXPECT_NEAR(copies("gradients = \"topk(density=0.01)\"", 2),
              topk->encode_cost.vector_copies +
                  0.02 * (topk->encode_cost.message_copies + 2 * topk->decode_cost.message_copies),
              1e-9);
}

TEST(Clock, HasACostForEveryCodecButFloat32) {
  for (const std::string& name : codecs().names()) {
    const auto codec = codecs().make(name);
    for (const CodecCost& cost : {codec->encode_cost, codec->decode_cost})
      EXPECT_EQ(cost.copied_bytes(1000, 100) > 0, codec->element_type != DType::float32) << name;
  }
}

TEST(Clock, ChargesPeriodicAveragesOncePerPeriod) {
  const double average = 2 * latency_s + 2.0 * 7 / 8 * (bytes + 5 * 8) * s_per_byte;
  EXPECT_NEAR(simulated_time("schedule = \"every(10)\"", 8, 50), 50 * step_s + 5 * average, 1e-9);
}

TEST(Clock, OverlapsInFlightRoundsWithCompute) {
  const double message = bytes * s_per_byte + latency_s;
  ASSERT_LT(message, step_s);
  // Only the last in-flight round is exposed.
  EXPECT_NEAR(simulated_time("topology = \"one_peer\"\ndelay = 1\nstop_check_every = 1000", 8, 50),
              50 * step_s + message, 1e-9);
}

TEST(Clock, WaitsForMessagesSlowerThanCompute) {
  const std::string slow = "topology = \"ring\"\ndelay = 1\nstop_check_every = 1000";
  const std::string backend = "sim(nodes=8, latency_us=100, gbit_per_s=0.01, step_ms=2)";
  const double round = 2 * bytes * s_per_byte * 10;
  const double time_s = run_case({slow, "quadratic(dim=1000)", backend, 50, 50}).records.back().time_s;
  EXPECT_NEAR(time_s, step_s + 50 * round + latency_s, 2 * round);  // bandwidth-bound
}

TEST(Clock, UsesTheFasterLinkWithinAHost) {
  const double inside = 2 * 5e-6 + 2.0 * 3 / 4 * (bytes + 3 * 8) * 8e-9 / 100;
  const double between = bytes * s_per_byte + latency_s;
  EXPECT_NEAR(simulated_time("group_size = 4\ntopology = \"one_peer\"\nstop_check_every = 1000", 8, 50,
                             ", nodes_per_host=4"),
              50 * (step_s + inside + between), 1e-9);
}

TEST(Clock, WaitsForStragglersInARound) {
  const double even = simulated_time("gradients = \"dense\"", 8, 100);
  const double uneven = simulated_time("gradients = \"dense\"", 8, 100, ", stragglers=0.1, slowdown=3");
  const double probability = 1 - std::pow(0.9, 8);  // at least one of eight nodes is slow
  EXPECT_NEAR(uneven - even, 100 * probability * 2 * step_s, 0.25 * 100 * probability * 2 * step_s);
}

TEST(Clock, ReportsTheSlowestNode) {
  const double alone = simulated_time("stop_check_every = 1000", 8, 100, ", stragglers=0.1, slowdown=3");
  double slowest = 0;
  ComputeModel compute;
  compute.step_s = step_s;
  compute.stragglers = 0.1;
  compute.slowdown = 3;
  for (int node = 0; node < 8; ++node) {
    double sum = 0;
    for (long step = 0; step < 100; ++step) sum += compute.seconds(node, step);
    slowest = std::max(slowest, sum);
  }
  EXPECT_NEAR(alone, slowest, 1e-9);
}

}  // namespace
}  // namespace tacit::test::clock_test
