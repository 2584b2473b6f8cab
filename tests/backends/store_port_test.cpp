#include "backends/tcp/store_port.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

#include "raw_socket.h"

namespace tacit::tcp::store_port_test {
namespace {

// Drops the calling thread's capabilities.
void drop_capabilities() {
  __user_cap_header_struct header{_LINUX_CAPABILITY_VERSION_3, 0};
  std::array<__user_cap_data_struct, 2> none{};
  ASSERT_EQ(syscall(SYS_capset, &header, none.data()), 0);
}

// Makes the calling thread's kernel seem to lack TCP MD5 signatures.
void disable_signatures() {
  std::array<sock_filter, 6> code{{BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
                                   BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_setsockopt, 0, 3),
                                   BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, args[2])),
                                   BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, TCP_MD5SIG_EXT, 0, 1),
                                   BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOPROTOOPT),
                                   BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)}};
  const sock_fprog program{code.size(), code.data()};
  ASSERT_EQ(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
  ASSERT_EQ(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program), 0);
}

bool becomes_ready(int socket, short events, int timeout_ms = 30'000) {
  pollfd waiting{socket, events, 0};
  return poll(&waiting, 1, timeout_ms) == 1;
}

// Rank 0's port, whose thread has no capabilities.
class PrivateStore : public testing::Test {
 protected:
  ~PrivateStore() override {
    loop_.stop();
    for (const int socket : sockets_) close(socket);
    close(server_);
  }

  // Returns what the port has printed.
  std::string open() {
    loop_.run(drop_capabilities);
    testing::internal::CaptureStderr();
    EXPECT_NO_THROW(loop_.run([this] { server_ = store_.emplace(loop_, nullptr).take_server_socket(); }));
    return testing::internal::GetCapturedStderr();
  }

  // Returns a socket that has begun to connect to the store's port at this address.
  int dial(std::uint32_t host) {
    const int client = sockets_.emplace_back(socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0));
    sockaddr_in address = RawSocket::loopback(store_.value().port());
    address.sin_addr.s_addr = htonl(host);
    (void)connect(client, reinterpret_cast<const sockaddr*>(&address), sizeof address);
    return client;
  }

  void expect_forwarding() {
    const int client = dial(INADDR_LOOPBACK);
    ASSERT_TRUE(becomes_ready(client, POLLOUT));
    ASSERT_EQ(write(client, "x", 1), 1);
    ASSERT_TRUE(becomes_ready(server_, POLLIN));
    const int accepted = sockets_.emplace_back(accept(server_, nullptr, nullptr));
    ASSERT_TRUE(becomes_ready(accepted, POLLIN));
    ASSERT_EQ(write(accepted, "y", 1), 1);
    EXPECT_TRUE(becomes_ready(client, POLLIN));
  }

  EventLoop loop_{[](const std::string& message) { ADD_FAILURE() << message; }};
  std::optional<StorePort> store_;
  int server_ = -1;
  std::vector<int> sockets_;
};

TEST_F(PrivateStore, ForwardsWithoutCapabilities) {
  open();
  expect_forwarding();
}

TEST_F(PrivateStore, IgnoresDirectConnectionsToTheServer) {
  if (const std::string warning = open(); !warning.empty()) GTEST_SKIP() << warning;
  const int direct = dial(INADDR_LOOPBACK + 1);
  expect_forwarding();
  EXPECT_FALSE(becomes_ready(direct, POLLOUT, 0));
}

TEST_F(PrivateStore, WarnsAndForwardsIfTheKernelCannotSignPackets) {
  loop_.run(disable_signatures);
  EXPECT_THAT(open(), testing::HasSubstr("warning: other users of this machine can read"));
  expect_forwarding();
}

}  // namespace
}  // namespace tacit::tcp::store_port_test
