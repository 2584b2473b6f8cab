// Tests jobs with TLS connections.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <cstdlib>

#include "tcp_ranks.h"
#include "wire_job.h"

namespace tacit::tcp::test::tls_test {
namespace {

using testing::AllOf;
using testing::Each;
using testing::HasSubstr;

// Creates a directory with its own CA and a certificate signed by it. Returns "" if openssl is unavailable.
std::string certified(const ScratchFolder& folder, const std::string& name) {
  const std::string path = (folder.path() / name).string();
  std::filesystem::create_directory(path);
  const std::string commands =
      "cd '" + path +
      "' && exec 2>log && umask 077 && openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=ca-" +
      name +
      " -keyout ca.key -out ca.pem && openssl req -newkey rsa:2048 -nodes -subj /CN=rank -keyout key.pem "
      "-out request && openssl x509 -req -in request -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -out "
      "cert.pem";
  return std::system(commands.c_str()) == 0 ? path : "";
}

Change encrypted(const std::vector<std::string>& folders) {
  return [folders](int rank, JobSettings& settings) {
    settings.tls = folders[static_cast<std::size_t>(rank)];
    settings.start_s = 1.5;
    settings.streams = 2;
  };
}

void meet(World& world) {
  world.meet({});
}

class TcpWithTls : public testing::Test {
 protected:
  void SetUp() override {
    one_ = certified(folder_, "one");
    if (one_.empty()) GTEST_SKIP() << "openssl is needed to create certificates";
  }
  ScratchFolder folder_;
  std::string one_;
};

TEST_F(TcpWithTls, RunsAJob) {
  const Ranks ranks(3, encrypted({one_, one_, one_}));
  EXPECT_THAT(ranks.run([](World& world) {
    world.run(averaging(20));
    world.run(averaging(20));
  }),
              Each(""));
}

TEST_F(TcpWithTls, DoesNotTouchBuffersAfterStop) {
  asio::io_context io;
  const auto stays = asio::make_work_guard(io);
  const Tls tls(one_);
  auto both = connected(io, io);
  std::unique_ptr<Stream> called, calling;
  const auto keep = [](std::unique_ptr<Stream>& place) {
    return [&place](std::unique_ptr<Stream> stream, const std::error_code&) { place = std::move(stream); };
  };
  const auto answer = open_stream(&tls, std::move(both.first), true, keep(called));
  const auto call = open_stream(&tls, std::move(both.second), false, keep(calling));
  while (!called || !calling) ASSERT_EQ(io.run_one(), 1U);
  const std::array<std::byte, 9> said{std::byte{1}};
  const std::span<const std::byte> piece = said;
  bool wrote = false;
  called->write_some(std::span(&piece, 1), [&](const std::error_code&, std::size_t) { wrote = true; });
  while (!wrote) ASSERT_EQ(io.run_one(), 1U);
  std::array<std::byte, 9> came{};
  calling->read_some(came, [](const std::error_code&, std::size_t) { ADD_FAILURE() << "unexpected callback"; });
  calling->stop();
  io.run_for(std::chrono::milliseconds(50));
  EXPECT_EQ(came[0], std::byte{0});
}

TEST_F(TcpWithTls, RejectsACertificateFromADifferentAuthority) {
  const std::string other = certified(folder_, "other");
  const Ranks ranks(2, encrypted({one_, other}));
  const auto errors = ranks.run(meet);
  EXPECT_THAT(errors[1], AllOf(HasSubstr("TLS handshake failed"), HasSubstr("verify failed"), HasSubstr("`tls`")));
  EXPECT_THAT(errors[0], AllOf(HasSubstr("for rank 1 of 2"), HasSubstr("failed the TLS handshake")));
}

TEST_F(TcpWithTls, ReportsATlsMismatchBetweenRanks) {
  for (const auto& folders : {std::vector<std::string>{one_, ""}, {"", one_}}) {
    const auto errors = Ranks(2, encrypted(folders)).run(meet);
    EXPECT_THAT(errors[1], AllOf(HasSubstr("`tls`"), HasSubstr("the same on all ranks")));
    EXPECT_THAT(errors[0], HasSubstr("for rank 1 of 2"));
  }
}

TEST_F(TcpWithTls, ReportsAMissingOrInvalidFile) {
  const auto error = [&](const std::string& folder) {
    return Ranks(2, encrypted({folder, folder})).run_one(0, meet);
  };
  EXPECT_THAT(error("/nowhere"), HasSubstr("/nowhere/ca.pem"));
  std::filesystem::permissions(one_ + "/key.pem", std::filesystem::perms::others_read,
                               std::filesystem::perm_options::add);
  EXPECT_THAT(error(one_), AllOf(HasSubstr("key.pem"), HasSubstr("chmod 600")));
  folder_.write("one/cert.pem", "no certificate");
  std::filesystem::permissions(one_ + "/key.pem", std::filesystem::perms::owner_read);
  EXPECT_THAT(error(one_), HasSubstr("cert.pem': "));
}

}  // namespace
}  // namespace tacit::tcp::test::tls_test
