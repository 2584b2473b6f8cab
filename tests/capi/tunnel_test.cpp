#include "tacit/tunnel.h"

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <chrono>
#include <memory>
#include <string>
#include <thread>

namespace tacit::test::tunnel_test {
namespace {

constexpr const char* loopback = "127.0.0.1";
constexpr double timeout_s = 30;

auto open_tunnel(char secret_digit) {
  tacit_tunnel* tunnel = nullptr;
  EXPECT_EQ(tacit_tunnel_open(std::string(64, secret_digit).c_str(), &tunnel), TACIT_OK);
  return std::unique_ptr<tacit_tunnel, decltype(&tacit_tunnel_close)>(tunnel, tacit_tunnel_close);
}

TEST(Tunnel, DeliversAllBytesOfASplicedConnectionBeforeItCloses) {
  for (const double bytes_per_s : {0.0, 1e7}) {
    const auto server = open_tunnel('a');
    const auto client = open_tunnel('a');
    const int port = tacit_tunnel_listen(server.get(), loopback, 0);
    const int sender = tacit_tunnel_connect(client.get(), loopback, port, timeout_s);
    const int receiver = tacit_tunnel_connect(client.get(), loopback, port, timeout_s);
    char address[TACIT_ADDRESS_SIZE] = "";
    const int one = tacit_tunnel_accept(server.get(), timeout_s, address);
    const int other = tacit_tunnel_accept(server.get(), timeout_s, address);
    EXPECT_STREQ(address, loopback);
    const tacit_rate_limit limit{bytes_per_s, 0, 1};
    ASSERT_EQ(tacit_tunnel_splice(server.get(), one, other, &limit), TACIT_OK);

    std::string sent;
    while (sent.size() < 1'000'000) sent += std::to_string(sent.size());
    const std::jthread writer([&] {
      EXPECT_EQ(send(sender, sent.data(), sent.size(), 0), std::ssize(sent));
      close(sender);
    });
    std::string received(sent.size() + 1, ' ');
    EXPECT_EQ(recv(receiver, received.data(), received.size(), MSG_WAITALL), std::ssize(sent));
    EXPECT_TRUE(received.starts_with(sent));
    close(receiver);
  }
}

// Returns the free ends of two socket pairs, whose other ends the tunnel connects.
std::array<int, 2> spliced_sockets(tacit_tunnel* tunnel, tacit_rate_limit limit) {
  std::array<int, 2> one{};
  std::array<int, 2> other{};
  EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, one.data()), 0);
  EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, other.data()), 0);
  EXPECT_EQ(tacit_tunnel_splice(tunnel, one[1], other[1], &limit), TACIT_OK);
  return {one[0], other[0]};
}

TEST(Tunnel, ConnectionsBetweenTwoMachinesShareTheirRateLimit) {
  const auto tunnel = open_tunnel('a');
  const auto [first_sender, first_receiver] = spliced_sockets(tunnel.get(), {1e5, 3, 7});
  const auto [second_receiver, second_sender] = spliced_sockets(tunnel.get(), {1e5, 7, 3});
  std::string bytes(20'000, 'x');
  const auto begin = std::chrono::steady_clock::now();
  for (const int sender : {first_sender, second_sender}) {
    EXPECT_EQ(send(sender, bytes.data(), bytes.size(), 0), std::ssize(bytes));
    close(sender);
  }
  for (const int receiver : {first_receiver, second_receiver}) {
    EXPECT_EQ(recv(receiver, bytes.data(), bytes.size(), MSG_WAITALL), std::ssize(bytes));
    close(receiver);
  }
  // A lower bound holds on any machine.
  EXPECT_GE(std::chrono::steady_clock::now() - begin, std::chrono::milliseconds(390));
}

TEST(Tunnel, RefusesAnotherSecret) {
  const auto server = open_tunnel('a');
  const int port = tacit_tunnel_listen(server.get(), loopback, 0);
  EXPECT_EQ(tacit_tunnel_connect(open_tunnel('b').get(), loopback, port, timeout_s),
            TACIT_ERROR_INVALID_ARGUMENT);
  char address[TACIT_ADDRESS_SIZE] = "";
  EXPECT_EQ(tacit_tunnel_accept(server.get(), 0.1, address), TACIT_ERROR_TIMEOUT);
}

}  // namespace
}  // namespace tacit::test::tunnel_test
