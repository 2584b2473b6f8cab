#include <gtest/gtest.h>

#include <atomic>

#include "allocations.h"
#include "harness.h"

namespace tacit::test::allocation_test {
namespace {

// Compares a long and a short run with the same number of log records. Any extra allocations are per step.
TEST(Steps, DoNotAllocateAfterWarmup) {
  for (const std::string recipe :
       {"gradients = \"dense\"", "topology = \"ring\"", "topology = \"one_peer\"\nschedule = \"every(4)\"",
        "topology = \"push(degree=2)\"", "topology = \"one_peer\"\ndelay = 2\nschedule = \"every(4)\"",
        "schedule = \"every(6)\"\nouter = \"slowmo\"\ninner = \"sgd(lr=0.1, momentum=0.9)\"",
        "group_size = 2\ntopology = \"ring\"\ninner = \"adamw(lr=0.01)\"",
        "gradients = \"topk(density=0.1)\"", "gradients = \"powersgd\"",
        "gradients = \"two_means\"\nschedule = \"every(4)\"",
        "topology = \"ring\"\ncodec = \"qsgd\"\nconsensus_step_size = 0.3",
        "topology = \"one_peer\"\ncodec = \"bf16\"\ndelay = 1",
        "schedule = \"every(6)\"\nglobal_codec = \"int8\"\nfragments = 3\nmerge = 0.5",
        "topology = \"ring\"\ncorrection = \"tracking\"",
        "topology = \"one_peer\"\nschedule = \"aga(initial_period=3)\"",
        "schedule = \"auto(max_mbit_per_s=1e6)\"\nglobal_codec = \"sparse\"\ndelay = 1\n"
        "delay_correction = \"lookahead\"\nrescale = \"adaptive\"",
        "topology = \"matcha\"\ninner = \"lamb(lr=0.01)\""}) {
    for (const std::string backend : {"sim(nodes=8)", "sim(nodes=8, threads=2)", "threads(nodes=4)"}) {
      const auto count = [&](long steps) {
        const std::size_t before = allocations();
        run_case({recipe, "quadratic(dim=50, noise=0.1)", backend, steps, steps});
        return allocations() - before;
      };
      count(100);
      const std::size_t few = count(100);
      const std::size_t many = count(1100);
      EXPECT_LT(many, few + 100) << recipe << " in " << backend << ": " << few << " and " << many;
    }
  }
}

}  // namespace
}  // namespace tacit::test::allocation_test
