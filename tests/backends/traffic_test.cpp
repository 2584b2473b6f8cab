// Tests the overhead of sites: its size, its accounting and its simulation.
#include "backends/tcp/traffic.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <latch>

#include "backends/tcp/control.h"
#include "backends/tcp/frame.h"
#include "simulator/site_traffic.h"
#include "transport_job.h"
#include "virtual_loop.h"

namespace tacit::tcp::test::traffic_test {
namespace {

using testing::ElementsAre;

// Records the size of each write, and never receives anything.
class RecordingStream final : public Stream {
 public:
  RecordingStream(Scheduler& loop, std::vector<std::size_t>& writes) : loop_(loop), writes_(writes) {}

  void read_some(std::span<std::byte> /*into*/, Callback /*done*/) override {}
  void write_some(std::span<const std::span<const std::byte>> buffers, Callback done) override {
    loop_.post([done, bytes = write_now(buffers)] { done({}, bytes); });
  }
  std::size_t write_now(std::span<const std::span<const std::byte>> buffers) override {
    std::size_t& bytes = writes_.emplace_back();
    for (const auto buffer : buffers) bytes += buffer.size();
    return bytes;
  }
  void stop() override {}

 private:
  Scheduler& loop_;
  std::vector<std::size_t>& writes_;
};

class SiteControl : public testing::Test {
 protected:
  VirtualClock clock_;
  VirtualLoop loop_{clock_, [] {}};
  Membership members_{1, 2, {}, /*is_open=*/true};
  std::vector<std::size_t> writes_;
  std::unique_ptr<ControlEndpoint> client_ =
      make_client(loop_, members_, {}, {0, std::make_unique<RecordingStream>(loop_, writes_), {}});
};

TEST_F(SiteControl, SendsFewHeartbeatsAndKeepsTheTimeout) {
  clock_.run_until(9.9);
  EXPECT_EQ(writes_.size(), 13U);
  EXPECT_FALSE(members_.failure());
  clock_.run_until(10.5);
  EXPECT_TRUE(members_.failure());
}

TEST_F(SiteControl, DoesNotDropAReportDuringAWrite) {
  client_->publish({1, true, "1"});
  client_->publish({1, true, "2"});
  clock_.run_until(0.1);
  EXPECT_EQ(writes_.size(), 2U);
}

const std::vector<double> norms(3);
const std::vector<std::byte> update(1000);
constexpr std::size_t norms_frame = header_bytes + 24, update_frame = header_bytes + 1000;

class Coalescing : public testing::Test {
 protected:
  Coalescing() {
    job_[0].adopt(1, 0, std::make_unique<RecordingStream>(job_[0].loop(), writes_));
    job_[0].transport().set_coalescing(true);
    job_[0].send(1, {Channel::guard, 0, 1}, {}, norms);
  }

  std::vector<std::size_t> writes_;
  TransportJob job_{2};
};

TEST_F(Coalescing, WritesScalarsWithTheNextPayload) {
  job_[0].send(1, {Channel::average, 0, 1}, update);
  EXPECT_THAT(writes_, ElementsAre(norms_frame + update_frame));
}

TEST_F(Coalescing, WritesScalarsWhenItEnds) {
  job_[0].transport().set_coalescing(false);
  EXPECT_THAT(writes_, ElementsAre(norms_frame));
}

TEST_F(Coalescing, WritesScalarsBeforeAWait) {
  EXPECT_TRUE(job_[0].wait());
  EXPECT_THAT(writes_, ElementsAre(norms_frame));
}

TEST(SiteTraffic, CountsARoundAsTheSimulatorDoes) {
  const std::array tls = {make_tls({}, true), make_tls({}, true)};
  TransportJob job(2);
  EventLoop& loop = job[0].loop();
  auto sockets = socket_pair(loop.context(), loop.context());
  std::array<std::unique_ptr<Stream>, 2> streams;
  std::array<std::shared_ptr<void>, 2> handshakes;
  std::latch opened(2);
  const auto open = [&](std::size_t k, Socket& socket) {
    handshakes[k] = open_stream(tls[k].get(), std::move(socket), k == 0, [&, k](auto stream, const auto&) {
      streams[k] = std::move(stream);
      opened.count_down();
    });
  };
  loop.run([&] {
    open(0, sockets.first);
    open(1, sockets.second);
  });
  opened.wait();
  job[0].adopt(1, 0, std::move(streams[0]));
  const auto count = [&](std::size_t k) {
    SentBytes bytes;
    loop.run([&] { bytes = sent_bytes(*tls[k]); });
    return bytes;
  };
  const SentBytes before = count(0);

  const std::vector<double> scalars(16);
  job[0].transport().set_coalescing(true);
  job[0].send(1, {Channel::guard, 0, 1}, {}, norms);
  job[0].send(1, {Channel::average, 0, 1}, update, scalars);
  ASSERT_TRUE(job[0].wait());
  const SentBytes after = count(0);
  EXPECT_EQ(after.payload, update.size());
  EXPECT_EQ(after.control, (3 + 16) * sizeof(double));
  EXPECT_NEAR(static_cast<double>(after.payload + after.control + after.headers - before.headers),
              site_traffic::message_bytes(Channel::average, {{}, update, scalars}), 80);  // one ACK

  const SentBytes while_open = count(1);
  loop.run([&] { streams[1] = nullptr; });
  EXPECT_GE(count(1).headers, while_open.headers);
}

}  // namespace
}  // namespace tacit::tcp::test::traffic_test
