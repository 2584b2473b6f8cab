#include "world/tcp/tcp_wire.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <numeric>

#include "allocations.h"
#include "base/error.h"
#include "wire_job.h"

namespace tacit::tcp::tcp_wire_test {
namespace {

using test::drawn;
using test::Rank;
using test::WireJob;
using Bytes = std::vector<std::byte>;
using Doubles = std::vector<double>;

constexpr std::size_t piece = Settings{}.piece;

Tag gossip(long step) {
  return {Channel::gossip, 0, step};
}

class Streams : public testing::TestWithParam<int> {
 protected:
  [[nodiscard]] Settings settings() const {
    Settings result;
    result.streams = GetParam();
    return result;
  }
};
INSTANTIATE_TEST_SUITE_P(OneAndThree, Streams, testing::Values(1, 3), testing::PrintToStringParamName());

TEST_P(Streams, TransferPayloadsOfAnySizeWithScalars) {
  WireJob job(2, settings());
  long step = 0;
  for (const std::size_t size : {std::size_t{0}, std::size_t{1}, std::size_t{63}, piece - 1, piece, piece + 1,
                                 3 * piece, (std::size_t{5} << 20) + 7}) {
    for (const bool late : {false, true}) {
      const Tag tag = gossip(++step);
      Bytes given[2] = {drawn(size, 1), drawn(size, 2)}, taken[2] = {Bytes(size), Bytes(size)};
      const Doubles head = {1.5, -2.5, double(step)};
      Doubles heard[2] = {Doubles(3), Doubles(3)};
      for (int r = 0; r < 2; ++r) {
        if (!late) job[r].receive({1 - r, tag, heard[r], taken[r]});
        job[r].send(1 - r, tag, given[r], head);
      }
      for (int r = 0; r < 2 && late; ++r) job[r].receive({1 - r, tag, heard[r], taken[r]});
      for (int r = 0; r < 2; ++r) {
        ASSERT_TRUE(job[r].wait()) << size;
        EXPECT_EQ(taken[r], given[1 - r]) << size;
        EXPECT_EQ(heard[r], head) << size;
        EXPECT_EQ(job[r].told(1 - r, tag).bytes, size);
        EXPECT_EQ(job[r].told(1 - r, tag).total, size);
      }
    }
  }
}

TEST_P(Streams, TransferAnyNumberOfScalars) {
  WireJob job(2, settings());
  for (const std::size_t numbers : {65535, 65536, 200000}) {
    const Tag tag = gossip(static_cast<long>(numbers));
    Doubles head(numbers), heard(numbers);
    std::iota(head.begin(), head.end(), 0.5);
    const Bytes given = drawn(piece + 9, 1);
    Bytes taken(given.size());
    job[0].receive({1, tag, heard, taken});
    job[1].send(0, tag, given, head);
    ASSERT_TRUE(job[0].wait() && job[1].wait()) << numbers;
    EXPECT_EQ(heard, head) << numbers;
    EXPECT_EQ(taken, given) << numbers;
  }
}

TEST_P(Streams, ReportEachChunkOnce) {
  WireJob job(2, settings());
  const Bytes given = drawn(5 * piece + 3, 1);
  Bytes taken(given.size());
  job[0].receive({1, gossip(1), {}, taken});
  job[1].send(0, gossip(1), given);
  ASSERT_TRUE(job[0].wait() && job[1].wait());
  auto offsets = job[0].told(1, gossip(1)).offsets;
  std::sort(offsets.begin(), offsets.end());
  EXPECT_THAT(offsets, testing::ElementsAre(0, piece, 2 * piece, 3 * piece, 4 * piece, 5 * piece));
}

TEST_P(Streams, TransferPartsOfAMessageInAnyOrder) {
  WireJob job(2, settings());
  const Bytes given = drawn(5 * piece + 3, 1);
  const Doubles head = {7};
  Bytes taken(given.size());
  Doubles heard(1);
  job[0].receive({1, gossip(1), heard, taken});
  job[1].send_part({0, gossip(1), head, given, 4 * piece, given.size()});
  job[1].send_part({0, gossip(1), head, given, 0, piece});
  job[1].send_part({0, gossip(1), head, given, piece, 4 * piece});
  ASSERT_TRUE(job[0].wait() && job[1].wait());
  EXPECT_EQ(taken, given);
  EXPECT_EQ(heard, head);
}

TEST_P(Streams, TransferThousandsOfSmallMessagesAmongThreeRanks) {
  WireJob job(3, settings());
  constexpr long count = 2000;
  const Bytes given = drawn(300, 1);
  std::vector<Bytes> taken(static_cast<std::size_t>(6 * count), Bytes(200));
  std::size_t next = 0;
  for (long step = 0; step < count; ++step) {
    for (int from = 0; from < 3; ++from) {
      for (const int to : {(from + 1) % 3, (from + 2) % 3}) {
        const auto body = std::span(given).subspan(static_cast<std::size_t>(step + from) % 100, 200);
        job[from].send(to, gossip(step), body);
      }
    }
    for (int to = 0; to < 3; ++to) {
      for (const int from : {(to + 1) % 3, (to + 2) % 3})
        job[to].receive({from, gossip(step), {}, taken[next++]});
    }
  }
  for (int r = 0; r < 3; ++r) ASSERT_TRUE(job[r].wait());
  next = 0;
  for (long step = 0; step < count; ++step) {
    for (int to = 0; to < 3; ++to) {
      for (const int from : {(to + 1) % 3, (to + 2) % 3}) {
        const auto body = std::span(given).subspan(static_cast<std::size_t>(step + from) % 100, 200);
        ASSERT_TRUE(std::equal(body.begin(), body.end(), taken[next++].begin())) << step;
      }
    }
  }
}

TEST(TcpTransport, SeparatesChannelsAndPhases) {
  WireJob job(2);
  const Tag tags[] = {{Channel::average, 0, 5}, {Channel::average, 1, 5}, {Channel::gradients, 0, 5}};
  Bytes given[3], taken[3];
  for (std::size_t k = 0; k < 3; ++k) {
    given[k] = drawn(1000, k);
    taken[k].resize(1000);
    job[1].send(0, tags[k], given[k]);
  }
  for (const std::size_t k : {2U, 0U, 1U}) job[0].receive({1, tags[k], {}, taken[k]});
  ASSERT_TRUE(job[0].wait() && job[1].wait());
  for (std::size_t k = 0; k < 3; ++k) EXPECT_EQ(taken[k], given[k]);
}

TEST(TcpTransport, AcceptsShorterVariableSizePayloads) {
  WireJob job(2);
  for (const std::size_t size : {std::size_t{0}, std::size_t{5}, piece, piece + 9, 2 * piece}) {
    const Tag tag = gossip(static_cast<long>(size));
    const Bytes given = drawn(size, 1);
    Bytes taken(2 * piece);
    job[0].receive({1, tag, {}, taken, false});
    job[1].send(0, tag, given);
    ASSERT_TRUE(job[0].wait() && job[1].wait()) << size;
    EXPECT_EQ(job[0].told(1, tag).total, size);
    EXPECT_TRUE(std::equal(given.begin(), given.end(), taken.begin()));
  }
}

TEST(TcpTransport, AppliesBackpressureUntilTheReceiveIsPosted) {
  WireJob job(2);
  const Bytes given(std::size_t{64} << 20, std::byte{7});  // larger than the socket buffers
  Bytes taken(given.size());
  job[1].send(0, gossip(1), given);
  EXPECT_FALSE(job[1].wait(0.3));
  job[0].receive({1, gossip(1), {}, taken});
  ASSERT_TRUE(job[0].wait() && job[1].wait());
  EXPECT_EQ(std::memcmp(taken.data(), given.data(), given.size()), 0);
}

TEST(TcpTransport, ConnectsLazilyAndOnlyToPeers) {
  WireJob job(4);
  const Bytes given(1);
  Bytes taken(1);
  EXPECT_EQ(job.dialled, 0);
  job[0].send(3, gossip(1), given);
  job[3].receive({0, gossip(1), {}, taken});
  ASSERT_TRUE(job[3].wait() && job[0].wait());
  EXPECT_EQ(job.dialled, 1);
}

TEST(TcpTransport, DoesNotAllocateAfterWarmup) {
  Settings settings;
  settings.streams = 2;
  WireJob job(2, settings);
  const Bytes small = drawn(100, 1), large = drawn(4 * piece, 2);
  Bytes taken[4] = {Bytes(small.size()), Bytes(large.size()), Bytes(small.size()), Bytes(large.size())};
  const Doubles head(5);
  Doubles heard[4] = {head, head, head, head};
  job[0].keeps = job[1].keeps = false;
  const auto play = [&](long first, long count) {
    for (long step = first; step < first + count; ++step) {
      for (int r = 0; r < 2; ++r) {
        const auto k = static_cast<std::size_t>(2 * r);
        job[r].receive({1 - r, gossip(step), heard[k], taken[k]});
        job[r].receive({1 - r, {Channel::average, 0, step}, heard[k + 1], taken[k + 1]});
        job[r].send(1 - r, gossip(step), small, head);
        job[r].send(1 - r, {Channel::average, 0, step}, large, head);
      }
      ASSERT_TRUE(job[0].wait() && job[1].wait());
    }
  };
  play(0, 50);
  const std::size_t before = tacit::test::allocations();
  play(50, 200);
  EXPECT_LT(tacit::test::allocations() - before, 20U);
}

// A stream whose unacknowledged time the test controls.
class Answered final : public Stream {
 public:
  Answered(std::unique_ptr<Stream> inner, const double& unanswered_s)
      : inner_(std::move(inner)), unanswered_s_(unanswered_s) {}
  void read_some(std::span<std::byte> into, Done done) override { inner_->read_some(into, std::move(done)); }
  void write_some(std::span<const std::span<const std::byte>> pieces, Done done) override {
    inner_->write_some(pieces, std::move(done));
  }
  double unanswered_s() const override { return unanswered_s_; }
  void stop() override { inner_->stop(); }

 private:
  std::unique_ptr<Stream> inner_;
  const double& unanswered_s_;
};

TEST(TcpTransport, FailsAPeerAfterConsecutiveStalledChecksRegardlessOfIdleTime) {
  WireJob job(2);
  double unanswered_s = 0;
  job.wrap = [&](std::unique_ptr<Stream> stream) {
    return std::make_unique<Answered>(std::move(stream), unanswered_s);
  };
  Bytes taken(8);
  const Bytes given = drawn(8, 1);
  job[0].receive({1, gossip(1), {}, taken});
  job[1].send(0, gossip(1), given);
  ASSERT_TRUE(job[0].wait() && job[1].wait());
  const auto lost_after = [&](std::initializer_list<double> looks) {
    for (const double found : looks) {
      job[1].loop().run([&] { unanswered_s = found, job[1].wire().look(1); });
    }
    return job.failure().value_or("");
  };
  EXPECT_EQ(lost_after({3600, 3601, 3602, 3603}), "");
  EXPECT_EQ(lost_after({0.5, 1.5, 2.5, 3.5, 0.7, 1.7}), "");
  EXPECT_EQ(lost_after({0, 1, 2, 3, 4}), "");
  EXPECT_THAT(lost_after({5}), testing::HasSubstr("rank 0: it is alive but has acknowledged no data"));
}

TEST(TcpTransport, WaitTimesOutAndCanBeRetried) {
  WireJob job(2);
  Bytes taken(8);
  const Bytes given = drawn(8, 1);
  job[0].receive({1, gossip(1), {}, taken});
  EXPECT_FALSE(job[0].wait(0.05));
  EXPECT_FALSE(job[0].wait(0));
  job[1].send(0, gossip(1), given);
  EXPECT_TRUE(job[0].wait());
  EXPECT_EQ(taken, given);
}

}  // namespace
}  // namespace tacit::tcp::tcp_wire_test
