#include <gtest/gtest.h>

#include <vector>

#include "allocations.h"
#include "harness.h"
#include "tacit/tacit.h"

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
      std::size_t many = count(1100);
      // On a real clock, the plans of `auto` vary between runs. An allocation per step would show in all.
      for (int retry = 0; retry < 3 && many >= few + 100; ++retry) many = count(1100);
      EXPECT_LT(many, few + 100) << recipe << " in " << backend << ": " << few << " and " << many;
    }
  }
}

// A model that three threads compress, on one rank.
class SparseRounds {
 public:
  SparseRounds() {
    tacit_open("auto(schedule=every(1), rescale=none)", &session_);
    const tacit_tensor parameters{"x", model.data(), 1, model.size(), TACIT_FLOAT32};
    tacit_bind(session_, TACIT_PARAMETERS, 0, &parameters, 1);
    tacit_set(session_, "threads", "3");
    EXPECT_EQ(tacit_start(session_), TACIT_OK) << tacit_last_error();
  }
  ~SparseRounds() { tacit_close(session_); }

  void update() {
    EXPECT_GE(tacit_begin_step(session_, 1, 0.1, 1), 0) << tacit_last_error();
    for (std::size_t k = 0; k < model.size(); ++k) model[k] += static_cast<float>(k % 1009);
  }
  int run_round() { return tacit_end_step(session_); }

  std::vector<float> model = std::vector<float>(std::size_t{48} << 16);

 private:
  tacit_session* session_ = nullptr;
};

TEST(Steps, AreNotPartlyAppliedIfAnAllocationFails) {
  for (const int earlier_rounds : {0, 1}) {
    std::vector<float> complete;
    for (std::size_t failing = 0, count = 0; failing <= count; ++failing) {  // nothing fails the first time
      SparseRounds run;
      run.update();
      for (int round = 0; round < earlier_rounds; ++round) {
        ASSERT_EQ(run.run_round(), TACIT_OK);
        run.update();
      }
      const std::vector<float> before = run.model;
      const std::size_t first = allocations();
      fail_allocation(first + failing);
      const int status = run.run_round();
      fail_allocation(0);
      if (failing == 0) {
        count = allocations() - first;
        complete = run.model;
        ASSERT_TRUE(complete != before);
      }
      EXPECT_TRUE(run.model == complete || (status != TACIT_OK && run.model == before))
          << "allocation " << failing << " of round " << earlier_rounds;
    }
  }
}

}  // namespace
}  // namespace tacit::test::allocation_test
