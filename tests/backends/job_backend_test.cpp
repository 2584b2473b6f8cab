#include "backends/tcp/job_backend.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <latch>
#include <thread>

#include "base/scope_exit.h"
#include "tcp_ranks.h"

namespace tacit::tcp::job_backend_test {
namespace {

using testing::Each;
using testing::ElementsAre;
using testing::HasSubstr;

// Runs `body` with a backend on each of three ranks of a job, and returns their errors.
std::vector<std::string> errors_of(const std::function<void(JobBackend&)>& body, double timeout_s = 30) {
  const test::Ranks ranks(3);
  std::vector<std::string> errors(3);
  std::latch finished(3);
  std::vector<std::jthread> threads;
  for (int rank = 0; rank < 3; ++rank) {
    threads.emplace_back([&, rank] {
      const std::unique_ptr<Job> job = join_job(ranks.settings(rank));
      try {
        JobBackend backend({job.get(), rank, {0, 1, 2}, "group"}, timeout_s);
        body(backend);
      } catch (const RuntimeError& error) {
        errors[static_cast<std::size_t>(rank)] = error.what();
      }
      finished.arrive_and_wait();
    });
  }
  threads.clear();
  return errors;
}

TEST(JobBackend, LetsEachEngineRepeatTheTagsOfThePreviousOne) {
  const auto run_engines = [](JobBackend& backend) {
    backend.rendezvous({{"long entry", std::string(1'000'000, 'x')}});
    for (int engine = 0; engine < 100; ++engine) backend.run(test::averaging(1));
  };
  EXPECT_THAT(errors_of(run_engines), Each(""));
}

TEST(JobBackend, ReportsDifferentSettingsOnAllRanks) {
  const auto differ = [](JobBackend& backend) {
    backend.rendezvous({{"period", backend.first_rank() == 2 ? "8" : "4"}});
  };
  EXPECT_THAT(errors_of(differ), Each(HasSubstr("period")));
}

TEST(JobBackend, EndsTheWaitsOfAllRanksAfterAFailureInAnyStep) {
  for (long last_step = 0; last_step < 5; ++last_step) {
    const auto fail_on_rank_1 = [last_step](JobBackend& backend) {
      backend.run(test::steps([last_step](Engine& engine, long step) {
        if (engine.rank() == 1 && step == last_step) fail("out of memory");
        engine.all_reduce({Channel::schedule, step, {}, {}, {0, 1, engine.size()}}).finish();
        return true;
      }));
    };
    const auto is_lost = HasSubstr("its connection was lost");
    EXPECT_THAT(errors_of(fail_on_rank_1), ElementsAre(is_lost, "out of memory", is_lost));
  }
}

TEST(JobBackend, TimesOutIfARankNeverAnswers) {
  std::latch timed_out(1);
  const auto wait_alone = [&](JobBackend& backend) {
    if (backend.first_rank() > 0) return timed_out.wait();
    const ScopeExit release([&] { timed_out.count_down(); });
    backend.rendezvous({});
  };
  EXPECT_THAT(errors_of(wait_alone, 0.2), ElementsAre(HasSubstr("timed out"), "", ""));
}

TEST(JobBackend, AnInterruptEndsAWait) {
  std::latch interrupted(1);
  const auto interrupt_wait = [&](JobBackend& backend) {
    if (backend.first_rank() > 0) return interrupted.wait();
    const ScopeExit release([&] { interrupted.count_down(); });
    backend.set_poll_callback([&] { backend.interrupt("Ctrl-C"); });
    backend.rendezvous({});
  };
  EXPECT_THAT(errors_of(interrupt_wait), ElementsAre("rank 0 failed: Ctrl-C", "", ""));
}

}  // namespace
}  // namespace tacit::tcp::job_backend_test
