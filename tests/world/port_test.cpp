// Tests how a listener handles legitimate and foreign clients.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstring>
#include <future>

#include "base/error.h"
#include "raw_socket.h"
#include "tcp_house.h"

namespace tacit::tcp::test::port_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;

TEST(Listener, AcceptsAClientOfTheSameJob) {
  House house;
  Called called = house.call(house.number(), hello_of(2));
  ASSERT_TRUE(called.stream) << called.why;
  EXPECT_EQ(called.hello.rank, 0U);
  std::byte heard[5];
  std::promise<void> done;
  house.loop().run([&] {
    ASSERT_EQ(house.peers().size(), 1U);
    EXPECT_EQ(house.peers()[0].hello.rank, 2U);
    EXPECT_EQ(house.peers()[0].address, "127.0.0.1");
    read_whole(*house.peers()[0].stream, heard, [&](const auto& error) {
      EXPECT_FALSE(error);
      done.set_value();
    });
    write_whole(*called.stream, std::as_bytes(std::span("hello", 5)), [](const auto&) {});
  });
  done.get_future().get();
  EXPECT_EQ(std::memcmp(heard, "hello", 5), 0);
  EXPECT_EQ(house.remarks(), "");
  house.loop().run([&] { called.stream.reset(); });
}

TEST(Listener, RejectsADifferentSecretAndReportsItOnBothSides) {
  House house, stranger(other_secret);
  const Called called = stranger.call(house.number(), hello_of(2));
  EXPECT_FALSE(called.stream);
  EXPECT_TRUE(called.final);
  EXPECT_THAT(called.why, AllOf(HasSubstr("different secret"), HasSubstr("TACIT_SECRET")));
  EXPECT_TRUE(house.remarks_on("1 had a different secret (most recent: claiming rank 2, from 127.0.0.1)"));
  EXPECT_TRUE(house.peers().empty());
}

TEST(Listener, RejectsADifferentJobAndReportsItOnBothSides) {
  House house;
  const Called called = house.call(house.number(), hello_of(2, "another job"));
  EXPECT_FALSE(called.stream);
  EXPECT_FALSE(called.final);
  EXPECT_THAT(called.why, HasSubstr("different job"));
  EXPECT_TRUE(house.remarks_on("1 belonged to a different job"));
}

TEST(Listener, RejectsAnUnexpectedClient) {
  House house;
  house.stay_shut();
  const Called called = house.call(house.number(), hello_of(2));
  EXPECT_FALSE(called.stream);
  EXPECT_THAT(called.why, HasSubstr("does not expect"));
}

TEST(Listener, SendsItsVersionOnAVersionMismatch) {
  House house;
  std::vector<std::byte> hello;
  {
    const Caller caller(house.secret(), hello_of(2));
    hello.assign(caller.hello().begin(), caller.hello().end());
  }
  hello[8] = std::byte{9};
  const RawSocket other(house.number());
  other.send(hello);
  Caller caller(house.secret(), hello_of(2));
  EXPECT_EQ(caller.head(other.receive(head_bytes)), Refusal::version);
  EXPECT_EQ(caller.version(), protocol);
  EXPECT_TRUE(house.remarks_on("1 used a different protocol version (most recent: version 9, from 127.0.0.1)"));
}

TEST(Listener, ClosesQuietlyOnGarbage) {
  House house;
  std::string greeting(1008, '\xff');
  greeting.replace(0, 8, "tacit\r\n\0", 8);
  const std::vector<std::string> wrong = {"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", std::string(1, '\0'),
                                          std::string(100000, 'x'), greeting};
  for (const std::string& text : wrong) {
    const RawSocket caller(house.number());
    caller.send(text);
    if (text.size() < head_bytes) caller.end();
    EXPECT_TRUE(caller.closes_in(10)) << text.substr(0, 20);
  }
  EXPECT_TRUE(house.remarks_on("sent no valid handshake"));
  EXPECT_TRUE(house.lets_in(hello_of(2)));
}

TEST(Listener, ClosesStalledHandshakes) {
  House house(some_secret, 64, 0.2);
  const RawSocket idle(house.number()), slow(house.number());
  slow.send(std::string("tacit\r\n\0", 8));
  EXPECT_TRUE(idle.closes_in(10));
  EXPECT_TRUE(slow.closes_in(10));
  EXPECT_TRUE(house.remarks_on("2 timed out in the handshake"));
  EXPECT_EQ(house.half_open(), 0U);
}

TEST(Listener, AcceptsClientsDespiteAThousandIdleConnections) {
  allow_many_descriptors();
  House house(some_secret, 64, 60);
  std::vector<RawSocket> idle;
  for (int k = 0; k < 1000; ++k) {
    idle.emplace_back(house.number());
    if (k % 100 != 99) continue;
    EXPECT_TRUE(house.lets_in(hello_of(2)));
    EXPECT_LE(house.half_open(), 64U);
    house.loop().run([&] { house.peers().clear(); });
  }
  EXPECT_TRUE(house.remarks_on("were evicted by newer connections"));
}

TEST(Listener, OneAddressCannotCrowdOutAnother) {
  allow_many_descriptors();
  House house(some_secret, 8, 60);
  Caller honest(house.secret(), hello_of(2));
  const RawSocket slow(house.number(), 2);
  std::vector<RawSocket> idle;
  for (int k = 0; k < 50; ++k) idle.emplace_back(house.number());
  EXPECT_TRUE(house.remarks_on("43 were evicted"));
  slow.send(honest.hello());
  ASSERT_EQ(honest.answer(slow.receive(answer_bytes)), Refusal::none);
  slow.send(honest.proof());
  EXPECT_EQ(honest.verdict(slow.receive(verdict_bytes)), Refusal::none);
}

// The listener uses a fresh nonce for each connection, so a recorded handshake is useless.
TEST(Listener, RejectsAReplayedHandshake) {
  House house;
  Caller honest(house.secret(), hello_of(2));
  const RawSocket first(house.number());
  first.send(honest.hello());
  ASSERT_EQ(honest.answer(first.receive(answer_bytes)), Refusal::none);
  first.send(honest.proof());
  ASSERT_EQ(honest.verdict(first.receive(verdict_bytes)), Refusal::none);

  const RawSocket second(house.number());
  second.send(honest.hello());
  (void)second.receive(answer_bytes);
  second.send(honest.proof());
  EXPECT_TRUE(second.receive(verdict_bytes).empty());
  EXPECT_TRUE(house.remarks_on("had a different secret"));
  house.loop().run([&] { EXPECT_EQ(house.peers().size(), 1U); });
}

std::string refusal(House& house, const std::string& address, int first, int count) {
  std::string text;
  house.loop().run([&] {
    class Nobody final : public AcceptPolicy {
      Hello hello() const override { return {}; }
      bool expects(const Hello&) override { return false; }
      void enter(AuthenticatedPeer) override {}
    } nobody;
    Port port(house.loop(), {house.secret()}, nobody);
    try {
      port.open(address, first, count);
    } catch (const Error& error) {
      text = error.what();
    }
  });
  return text;
}

TEST(Listener, ReportsAPortInUse) {
  House house;
  const int number = house.number();
  EXPECT_THAT(refusal(house, "127.0.0.1", number, 1),
              AllOf(HasSubstr(fmt::format("port {} is in use", number)), HasSubstr("127.0.0.1"),
                    HasSubstr("MASTER_PORT")));
}

TEST(Listener, FallsBackToTheNextPort) {
  House house;
  EXPECT_EQ(refusal(house, "127.0.0.1", house.number(), 8), "");
}

TEST(Listener, ReportsABindError) {
  House house;
  EXPECT_THAT(refusal(house, "192.0.2.1", 0, 1), HasSubstr("cannot listen on 192.0.2.1"));
}

}  // namespace
}  // namespace tacit::tcp::test::port_test
