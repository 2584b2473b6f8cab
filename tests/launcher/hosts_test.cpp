#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <poll.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <string>
#include <vector>

#include "paths.h"
#include "runner/checkpoint.h"
#include "temp_directory.h"

namespace tacit::hosts_test {
namespace {

using testing::HasSubstr;

constexpr int skipped = 77;
constexpr int timeout_ms = 20000;

// Runs a command under scripts/hosts and captures its output.
class Hosts {
 public:
  explicit Hosts(std::vector<std::string> command) {
    command.insert(command.begin(), test::source_path("/scripts/hosts"));
    int ends[2];
    EXPECT_EQ(pipe(ends), 0);
    process_ = fork();
    if (process_ == 0) {
      dup2(ends[1], STDOUT_FILENO);
      close(ends[0]);
      close(ends[1]);
      std::vector<char*> arguments;
      for (std::string& word : command) arguments.push_back(word.data());
      arguments.push_back(nullptr);
      execv(arguments[0], arguments.data());
      _exit(127);
    }
    close(ends[1]);
    output_ = ends[0];
  }
  ~Hosts() {
    (void)code();
    close(output_);
  }
  Hosts(const Hosts&) = delete;
  Hosts& operator=(const Hosts&) = delete;

  // Reads output until all writers have exited or the text `end` appears.
  std::string output(const std::string& end = "") {
    std::string text;
    pollfd ready{output_, POLLIN, 0};
    char piece[512];
    while (end.empty() || text.find(end) == std::string::npos) {
      if (poll(&ready, 1, timeout_ms) <= 0) return text + "[timed out]";
      const ssize_t got = read(output_, piece, sizeof piece);
      if (got <= 0) break;
      text.append(piece, static_cast<std::size_t>(got));
    }
    return text;
  }

  void signal(int number) const { kill(process_, number); }

  int code() {
    if (process_ > 0) {
      waitpid(process_, &status_, 0);
      process_ = -1;
    }
    return WIFEXITED(status_) ? WEXITSTATUS(status_) : 128 + WTERMSIG(status_);
  }

 private:
  pid_t process_ = -1;
  int output_ = -1, status_ = 0;
};

#define SKIP_WITHOUT_NAMESPACES(hosts)                                                             \
  if ((hosts).code() == skipped) {                                                                 \
    GTEST_SKIP() << "network namespaces are unavailable; run as root to test with separate hosts"; \
  }

TEST(Hosts, HaveDistinctNamesAndAddresses) {
  Hosts hosts({"-n", "3", "--", "sh", "-c",
               "hostname; on-host 2 hostname; on-host 10.77.0.3 hostname; on-host host1 ip -br addr; echo "
               "$TACIT_HOSTS"});
  const std::string output = hosts.output();
  SKIP_WITHOUT_NAMESPACES(hosts);
  EXPECT_THAT(output, HasSubstr("switch\nhost2\nhost3\n"));
  EXPECT_THAT(output, HasSubstr("10.77.0.1/24"));
  EXPECT_THAT(output, HasSubstr("10.77.0.1 10.77.0.2 10.77.0.3\n"));
}

TEST(Hosts, PropagateExitCode) {
  Hosts hosts({"-n", "1", "--", "sh", "-c", "exit 5"});
  SKIP_WITHOUT_NAMESPACES(hosts);
  EXPECT_EQ(hosts.code(), 5);
}

TEST(Hosts, LimitBandwidthAndCountBytes) {
  const std::string stream = test::source_path("/tests/hosts/stream.py");
  Hosts hosts({"-n", "2", "--rate", "80mbit", "--", "sh", "-c",
               "on-host 1 " + stream + " receive 10.77.0.1 & on-host 2 " + stream +
                   " send 10.77.0.1 1048576; link bytes 2; link 2 rate none"});
  std::istringstream output(hosts.output());
  SKIP_WITHOUT_NAMESPACES(hosts);
  double bytes_per_s = 0, sent = 0;
  output >> bytes_per_s >> sent;
  EXPECT_LT(bytes_per_s, 1.1e7);  // 80 Mbit/s is 1e7 bytes/s
  EXPECT_GT(sent, 1048576);
  EXPECT_EQ(hosts.code(), 0);
}

TEST(Hosts, DelayFrames) {
  const std::string stream = test::source_path("/tests/hosts/stream.py");
  Hosts hosts(
      {"-n", "2", "--rtt-ms", "100", "--", "sh", "-c",
       "on-host 1 " + stream + " receive 10.77.0.1 & on-host 2 " + stream + " send 10.77.0.1 262144"});
  const std::string output = hosts.output();
  SKIP_WITHOUT_NAMESPACES(hosts);
  ASSERT_EQ(hosts.code(), 0);
  EXPECT_LT(std::stod(output), 262144 / 0.1);  // the sender waits for a reply, however fast the machine is
}

// A busy machine can only lengthen the measured times.
TEST(Hosts, AutoMeasuresTheWholeLatency) {
  const TempDirectory directory;
  const std::string tacit = test::tacit_program();
  const std::string launch = tacit + " launch --nnodes 3 --master-addr host1 --node-rank $k --no-python ";
  const std::string run = "tacit run --method auto --task quadratic --steps 2 --save-every 1 --out ";
  Hosts hosts({"-n", "3", "--rtt-ms", "100", "--", "env", "TACIT_SECRET=" + std::string(64, 'a'), "sh", "-c",
               "for k in 2 1 0; do on-host $((k + 1)) " + launch + run + directory.path().string() +
                   " 2>&1 & done; wait $!"});
  const std::string output = hosts.output();
  SKIP_WITHOUT_NAMESPACES(hosts);
  ASSERT_EQ(hosts.code(), 0) << output;
  double latency_s = 0;
  read_state(find_checkpoint(directory.path()).state_path(0),
             [&](Archive& archive) { archive.scalar("auto.latency_s", latency_s); });
  EXPECT_GT(latency_s, 0.045);
}

TEST(Hosts, EmulateSshForMpirun) {
  Hosts hosts({"-n", "2", "--", "sh", "-c",
               "export MINE=here; on-host 1 ssh -T -o BatchMode=yes host2 'hostname; echo [$MINE]' a 'b  c'; "
               "ssh nowhere true"});
  const std::string output = hosts.output();
  SKIP_WITHOUT_NAMESPACES(hosts);
  EXPECT_EQ(output, "host2\n[] a b c\n");
  EXPECT_EQ(hosts.code(), 255);
}

TEST(Hosts, TerminateCommandOnSigterm) {
  Hosts hosts({"-n", "2", "--", "sh", "-c", "echo started; sleep 1000"});
  const std::string started = hosts.output("started\n");
  if (started.empty()) SKIP_WITHOUT_NAMESPACES(hosts);
  hosts.signal(SIGTERM);
  EXPECT_EQ(hosts.output(), "");
  EXPECT_EQ(hosts.code(), 128 + SIGTERM);
}

TEST(Hosts, LeaveNoProcessAfterSigkill) {
  Hosts hosts({"-n", "2", "--", "sh", "-c", "on-host 1 setsid sleep 1000 & echo started; sleep 1000"});
  const std::string started = hosts.output("started\n");
  if (started.empty()) SKIP_WITHOUT_NAMESPACES(hosts);
  hosts.signal(SIGKILL);
  EXPECT_EQ(hosts.output(), "");  // every process holding the pipe has exited
  EXPECT_EQ(hosts.code(), 128 + SIGKILL);
}

}  // namespace
}  // namespace tacit::hosts_test
