// Tests that after a failure over TCP no rank hangs and every rank names the failed one.
#include <fmt/core.h>
#include <gmock/gmock.h>

#include <csignal>

#include "paths.h"
#include "process.h"

namespace tacit::tcp_faults_test {
namespace {

using testing::HasSubstr;

// Generous, to allow for loaded machines. A death is detected within milliseconds, and a hang after
// `heartbeat_timeout_s`.
constexpr double bound_s = 10;

struct RunOptions {
  std::string method = "gossip", backend = "tcp(heartbeat_timeout_s=1.5, timeout_s=20)",
              task = "quadratic(dim=20000)";
  std::vector<std::string> more = {};
};

std::vector<std::string> endless(const RunOptions& run) {
  const std::string tacit = test::tacit_program();
  std::vector<std::string> args = {tacit,         "run",    "--method",     run.method, "--backend",
                                   run.backend,   "--task", run.task,       "--steps",  "1000000000",
                                   "--log-every", "20",     "--eval-every", "0"};
  args.insert(args.end(), run.more.begin(), run.more.end());
  return args;
}

struct Fault {
  const char* method;
  int signal, victim;
};

void PrintTo(const Fault& fault, std::ostream* out) {
  *out << fault.method << ", signal " << fault.signal << " to rank " << fault.victim;
}

class LostRank : public testing::TestWithParam<Fault> {};

TEST_P(LostRank, IsReportedByEverySurvivorInTime) {
  const Fault& fault = GetParam();
  Job job(endless({fault.method}), 3);
  job.start();
  job.wait_for_metrics();
  job.signal(fault.victim, fault.signal);
  const std::vector<ProcessResult> all = job.finish(bound_s + 10);
  for (int rank = 0; rank < 3; ++rank) {
    if (rank == fault.victim) continue;
    const ProcessResult& survivor = all[static_cast<std::size_t>(rank)];
    EXPECT_GT(survivor.code, 0) << "rank " << rank << ": " << survivor.err;
    EXPECT_THAT(survivor.err, HasSubstr(fmt::format("rank {}", fault.victim)));
    EXPECT_LT(job.exit_delay(rank), bound_s);
  }
}

INSTANTIATE_TEST_SUITE_P(AllRoundKinds, LostRank,
                         testing::Values(Fault{"parallel", SIGKILL, 1}, Fault{"local", SIGKILL, 2},
                                         Fault{"gossip", SIGKILL, 1}, Fault{"gossip", SIGKILL, 0},
                                         Fault{"osgp", SIGKILL, 2}, Fault{"topk", SIGKILL, 1},
                                         Fault{"parallel", SIGSTOP, 1}, Fault{"local", SIGSTOP, 2},
                                         Fault{"gossip", SIGSTOP, 1}, Fault{"gossip", SIGSTOP, 0},
                                         Fault{"osgp", SIGSTOP, 2}, Fault{"topk", SIGSTOP, 1}));

// Expects every rank to fail with an error that contains all of `texts`.
void expect_all_to_fail_with(const std::vector<ProcessResult>& all, const std::vector<std::string>& texts) {
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    EXPECT_GT(all[rank].code, 0) << "rank " << rank << ": " << all[rank].err;
    for (const std::string& text : texts) EXPECT_THAT(all[rank].err, HasSubstr(text)) << "rank " << rank;
  }
}

TEST(TcpFaults, RecipeMismatchIsReportedByKeyOnAllRanks) {
  Job job(endless({}), 3);
  RunOptions other;
  other.method = "gossip(schedule=every(7))";
  job.set_command(2, endless(other));
  job.start();
  expect_all_to_fail_with(job.finish(30), {"schedule", "every(7)", "rank 2"});
}

}  // namespace
}  // namespace tacit::tcp_faults_test
