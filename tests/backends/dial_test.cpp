// Tests connections to servers that are missing or are not the expected peer.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <future>
#include <thread>

#include "raw_socket.h"
#include "test_listener.h"

namespace tacit::tcp::test::dial_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;

TEST(Dialer, ReportsAVersionMismatch) {
  TestListener server;
  const RawListener other;
  const std::jthread responder([&] {
    const RawSocket client = other.accept();
    auto preamble = client.receive(hello_bytes);
    preamble.resize(preamble_bytes);
    preamble[8] = std::byte{99};
    preamble[12] = std::byte{static_cast<int>(Rejection::version)};
    client.send(preamble);
    (void)client.closes_in(10);
  });
  const DialResult dialed = server.dial(other.port(), make_hello(2));
  EXPECT_THAT(dialed.error,
              AllOf(HasSubstr("version 99"), HasSubstr(fmt::format("version {}", protocol_version))));
  EXPECT_TRUE(dialed.permanent);
}

TEST(Dialer, TimesOutOnAnUnresponsiveServer) {
  TestListener server;
  const RawListener silent;
  const DialResult dialed = server.dial(silent.port(), make_hello(2), 0.2);
  EXPECT_THAT(dialed.error, HasSubstr("no response"));
  EXPECT_FALSE(dialed.permanent);
}

TEST(Dialer, ReportsARefusedConnection) {
  TestListener server;
  int port = 0;
  {
    const RawListener closed;
    port = closed.port();
  }
  const DialResult dialed = server.dial(port, make_hello(2));
  EXPECT_THAT(dialed.error,
              AllOf(HasSubstr("127.0.0.1"), HasSubstr(fmt::format("{}", port)), HasSubstr("refused")));
}

TEST(Dialer, RejectsAServerWithTheWrongRank) {
  TestListener server;
  std::promise<DialResult> dialed;
  Dialer dialer(server.loop(), server.secret(), nullptr);
  const int port = server.port();
  server.loop().run([&] {
    dialer.dial({"127.0.0.1", port, 1, 10}, make_hello(2),
                [&](DialResult result) { dialed.set_value(std::move(result)); });
  });
  EXPECT_THAT(dialed.get_future().get().error, HasSubstr("the peer is rank 0 (host here, pid 41)"));
  server.loop().stop();
}

}  // namespace
}  // namespace tacit::tcp::test::dial_test
