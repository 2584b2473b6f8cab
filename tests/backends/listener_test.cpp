// Tests how a listener handles legitimate and foreign clients.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstring>
#include <future>

#include "backends/tcp/network/eviction.h"
#include "base/error.h"
#include "raw_socket.h"
#include "test_listener.h"

namespace tacit::tcp::test::port_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;

TEST(Listener, AcceptsAClientOfTheSameJob) {
  TestListener server;
  DialResult result = server.dial(server.port(), make_hello(2));
  ASSERT_TRUE(result.stream) << result.error;
  EXPECT_EQ(result.hello.rank, 0U);
  std::byte received[5];
  std::promise<void> done;
  server.loop().run([&] {
    ASSERT_EQ(server.peers().size(), 1U);
    EXPECT_EQ(server.peers()[0].hello.rank, 2U);
    EXPECT_EQ(server.peers()[0].address, "127.0.0.1");
    read_all(*server.peers()[0].stream, received, [&](const auto& error) {
      EXPECT_FALSE(error);
      done.set_value();
    });
    write_all(*result.stream, std::as_bytes(std::span("hello", 5)), [](const auto&) {});
  });
  done.get_future().get();
  EXPECT_EQ(std::memcmp(received, "hello", 5), 0);
  EXPECT_EQ(server.rejection_summary(), "");
  server.loop().run([&] { result.stream.reset(); });
}

TEST(Listener, RejectsADifferentSecretAndReportsItOnBothSides) {
  TestListener server, stranger(other_secret);
  const DialResult result = stranger.dial(server.port(), make_hello(2));
  EXPECT_FALSE(result.stream);
  EXPECT_TRUE(result.permanent);
  EXPECT_THAT(result.error, AllOf(HasSubstr("different secret"), HasSubstr("TACIT_SECRET")));
  EXPECT_TRUE(
      server.wait_for_rejection("1 had a different secret (most recent: claiming rank 2, from 127.0.0.1)"));
  EXPECT_TRUE(server.peers().empty());
}

TEST(Listener, RejectsADifferentJobAndReportsItOnBothSides) {
  TestListener server;
  const DialResult result = server.dial(server.port(), make_hello(2, "another job"));
  EXPECT_FALSE(result.stream);
  EXPECT_FALSE(result.permanent);
  EXPECT_THAT(result.error, HasSubstr("different job"));
  EXPECT_TRUE(server.wait_for_rejection("1 belonged to a different job"));
}

TEST(Listener, RejectsAnUnexpectedClient) {
  TestListener server;
  server.reject_all();
  const DialResult result = server.dial(server.port(), make_hello(2));
  EXPECT_FALSE(result.stream);
  EXPECT_THAT(result.error, HasSubstr("does not expect"));
}

TEST(Listener, SendsItsVersionOnAVersionMismatch) {
  TestListener server;
  std::vector<std::byte> hello;
  {
    const ClientHandshake client(server.secret(), make_hello(2));
    hello.assign(client.hello().begin(), client.hello().end());
  }
  hello[8] = std::byte{99};
  const RawSocket other(server.port());
  other.send(hello);
  ClientHandshake client(server.secret(), make_hello(2));
  EXPECT_EQ(client.on_preamble(other.receive(preamble_bytes)), Rejection::version);
  EXPECT_EQ(client.version(), protocol_version);
  EXPECT_TRUE(server.wait_for_rejection(
      "1 used a different protocol version (most recent: version 99, from 127.0.0.1)"));
}

TEST(Listener, ClosesQuietlyOnGarbage) {
  TestListener server;
  std::string greeting(1008, '\xff');
  greeting.replace(0, 8, "tacit\r\n\0", 8);
  const std::vector<std::string> garbage = {"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", std::string(1, '\0'),
                                            std::string(100000, 'x'), greeting};
  for (const std::string& text : garbage) {
    const RawSocket client(server.port());
    client.send(text);
    if (text.size() < preamble_bytes) client.end();
    EXPECT_TRUE(client.closes_in(10)) << text.substr(0, 20);
  }
  EXPECT_TRUE(server.wait_for_rejection("sent no valid handshake"));
  EXPECT_TRUE(server.accepts_connection(make_hello(2)));
}

TEST(Listener, ClosesStalledHandshakes) {
  TestListener server(some_secret, 64, 0.2);
  const RawSocket idle(server.port()), slow(server.port());
  slow.send(std::string("tacit\r\n\0", 8));
  EXPECT_TRUE(idle.closes_in(10));
  EXPECT_TRUE(slow.closes_in(10));
  EXPECT_TRUE(server.wait_for_rejection("2 timed out in the handshake"));
  EXPECT_EQ(server.max_pending(), 0U);
}

TEST(Listener, AcceptsClientsDespiteAThousandIdleConnections) {
  allow_many_descriptors();
  TestListener server(some_secret, 64, 60);
  std::vector<RawSocket> idle;
  for (int k = 0; k < 1000; ++k) {
    idle.emplace_back(server.port());
    if (k % 100 != 99) continue;
    EXPECT_TRUE(server.accepts_connection(make_hello(2)));
    EXPECT_LE(server.max_pending(), 64U);
    server.loop().run([&] { server.peers().clear(); });
  }
  EXPECT_TRUE(server.wait_for_rejection("were evicted by newer connections"));
}

bool completes_handshake(const TestListener& server, const RawSocket& socket) {
  ClientHandshake client(server.secret(), make_hello(2));
  socket.send(client.hello());
  const auto response = socket.receive(response_bytes);
  if (response.empty() || client.on_response(response) != Rejection::none) return false;
  socket.send(client.proof());
  return client.on_verdict(socket.receive(verdict_bytes)) == Rejection::none;
}

TEST(Listener, PeerOutlastsAFloodFromFewAddresses) {
  for (const int addresses : {1, 4}) {
    TestListener server(some_secret, 64, 60);
    std::vector<RawSocket> peer, idle;
    for (int k = 0; k < 4; ++k) peer.emplace_back(server.port());
    for (int k = 0; k < 500; ++k) idle.emplace_back(server.port(), 2 + k % addresses);
    EXPECT_TRUE(server.wait_for_rejection("440 were evicted"));
    for (const RawSocket& socket : peer) EXPECT_TRUE(completes_handshake(server, socket)) << addresses;
  }
}

TEST(Listener, PeerConnectsDuringAFloodFromManyAddresses) {
  TestListener server(some_secret, 64, 60);
  std::vector<RawSocket> peer, idle;
  for (int k = 0; k < 100; ++k) idle.emplace_back(server.port(), 2 + k);
  for (int k = 0; k < 4; ++k) peer.emplace_back(server.port());
  for (int k = 100; k < 110; ++k) idle.emplace_back(server.port(), 2 + k);
  EXPECT_TRUE(server.wait_for_rejection("50 were evicted"));
  for (const RawSocket& socket : peer) EXPECT_TRUE(completes_handshake(server, socket));
}

// The loopback interface has only one IPv6 address, so this test makes no connections.
TEST(Listener, GroupsIpv6AddressesByPrefix) {
  const auto source = [](const char* address) { return source_of(asio::ip::make_address(address)); };
  EXPECT_EQ(source("2001:db8:0:1::1"), source("2001:db8:0:1:ffff::2"));
  EXPECT_NE(source("2001:db8:0:1::1"), source("2001:db8:0:2::1"));
  EXPECT_EQ(source("::ffff:192.0.2.1"), source("192.0.2.1"));
  EXPECT_NE(source("::ffff:192.0.2.1"), source("::ffff:192.0.2.2"));
}

// The listener uses a fresh nonce for each connection, so a recorded handshake is useless.
TEST(Listener, RejectsAReplayedHandshake) {
  TestListener server;
  ClientHandshake honest(server.secret(), make_hello(2));
  const RawSocket first(server.port());
  first.send(honest.hello());
  ASSERT_EQ(honest.on_response(first.receive(response_bytes)), Rejection::none);
  first.send(honest.proof());
  ASSERT_EQ(honest.on_verdict(first.receive(verdict_bytes)), Rejection::none);

  const RawSocket second(server.port());
  second.send(honest.hello());
  (void)second.receive(response_bytes);
  second.send(honest.proof());
  EXPECT_TRUE(second.receive(verdict_bytes).empty());
  EXPECT_TRUE(server.wait_for_rejection("had a different secret"));
  server.loop().run([&] { EXPECT_EQ(server.peers().size(), 1U); });
}

std::string listen_error(TestListener& server, const std::string& address, int first, int count) {
  std::string text;
  server.loop().run([&] {
    class RejectAll final : public AcceptPolicy {
      Hello hello() const override { return {}; }
      bool accepts(const Hello&) override { return false; }
      void on_connected(AuthenticatedPeer) override {}
    } policy;
    Listener listener(server.loop(), {server.secret()}, policy);
    try {
      listener.open(address, first, count);
    } catch (const RuntimeError& error) {
      text = error.what();
    }
  });
  return text;
}

TEST(Listener, ReportsAPortInUse) {
  TestListener server;
  const int port = server.port();
  EXPECT_THAT(listen_error(server, "127.0.0.1", port, 1),
              AllOf(HasSubstr(fmt::format("port {} is in use", port)), HasSubstr("127.0.0.1"),
                    HasSubstr("MASTER_PORT")));
}

TEST(Listener, FallsBackToTheNextPort) {
  TestListener server;
  EXPECT_EQ(listen_error(server, "127.0.0.1", server.port(), 8), "");
}

TEST(Listener, ReportsABindError) {
  TestListener server;
  EXPECT_THAT(listen_error(server, "192.0.2.1", 0, 1), HasSubstr("cannot listen on 192.0.2.1"));
}

}  // namespace
}  // namespace tacit::tcp::test::port_test
