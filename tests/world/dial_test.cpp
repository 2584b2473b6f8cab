// Tests connections to servers that are missing or are not the expected peer.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <future>
#include <thread>

#include "raw_socket.h"
#include "tcp_house.h"

namespace tacit::tcp::test::dial_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;

TEST(Dialer, ReportsAVersionMismatch) {
  House house;
  const RawPort other;
  const std::jthread answering([&] {
    const RawSocket caller = other.accept();
    auto head = caller.receive(hello_bytes);
    head.resize(head_bytes);
    head[8] = std::byte{9};
    head[12] = std::byte{static_cast<int>(Refusal::version)};
    caller.send(head);
    (void)caller.closes_in(10);
  });
  const Called called = house.call(other.number(), hello_of(2));
  EXPECT_THAT(called.why, AllOf(HasSubstr("version 9"), HasSubstr("version 5")));
  EXPECT_TRUE(called.final);
}

TEST(Dialer, TimesOutOnAnUnresponsiveServer) {
  House house;
  const RawPort silent;
  const Called called = house.call(silent.number(), hello_of(2), 0.2);
  EXPECT_THAT(called.why, HasSubstr("no response"));
  EXPECT_FALSE(called.final);
}

TEST(Dialer, ReportsARefusedConnection) {
  House house;
  int number = 0;
  {
    const RawPort gone;
    number = gone.number();
  }
  const Called called = house.call(number, hello_of(2));
  EXPECT_THAT(called.why,
              AllOf(HasSubstr("127.0.0.1"), HasSubstr(fmt::format("{}", number)), HasSubstr("refused")));
}

TEST(Dialer, RejectsAServerWithTheWrongRank) {
  House house;
  std::promise<Called> called;
  Dialer dialer(house.loop(), house.secret(), nullptr);
  const int number = house.number();
  house.loop().run([&] {
    dialer.call({"127.0.0.1", number, 1, 10}, hello_of(2),
                [&](Called result) { called.set_value(std::move(result)); });
  });
  EXPECT_THAT(called.get_future().get().why, HasSubstr("the peer is rank 0 (host here, pid 41)"));
  house.loop().stop();
}

}  // namespace
}  // namespace tacit::tcp::test::dial_test
