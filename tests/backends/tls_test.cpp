// Tests jobs with TLS connections.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <cstdlib>

#include "tcp_ranks.h"
#include "transport_job.h"

namespace tacit::tcp::test::tls_test {
namespace {

using testing::AllOf;
using testing::Each;
using testing::HasSubstr;

// Creates a directory with its own CA and a certificate signed by it. Returns "" if openssl is unavailable.
std::string make_certificates(const TempDirectory& directory, const std::string& name) {
  const std::string path = (directory.path() / name).string();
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

Configure encrypted(const std::vector<std::string>& directories) {
  return [directories](int rank, JobSettings& settings) {
    settings.tls = directories[static_cast<std::size_t>(rank)];
    settings.start_timeout_s = 1.5;
    settings.streams = 2;
  };
}

void rendezvous(Backend& backend) {
  backend.rendezvous({});
}

class TcpWithTls : public testing::Test {
 protected:
  void SetUp() override {
    one_ = make_certificates(directory_, "one");
    if (one_.empty()) GTEST_SKIP() << "openssl is needed to create certificates";
  }
  TempDirectory directory_;
  std::string one_;
};

TEST_F(TcpWithTls, RunsAJob) {
  const Ranks ranks(3, encrypted({one_, one_, one_}));
  EXPECT_THAT(ranks.run([](Backend& backend) {
    backend.run(averaging(20));
    backend.run(averaging(20));
  }),
              Each(""));
}

TEST_F(TcpWithTls, DoesNotTouchBuffersAfterStop) {
  asio::io_context io;
  const auto work_guard = asio::make_work_guard(io);
  const auto tls = load_tls(one_);
  auto both = socket_pair(io, io);
  std::unique_ptr<Stream> server, client;
  const auto keep = [](std::unique_ptr<Stream>& target) {
    return [&target](std::unique_ptr<Stream> stream, const std::error_code&) { target = std::move(stream); };
  };
  const auto server_handshake = open_stream(tls.get(), std::move(both.first), true, keep(server));
  const auto client_handshake = open_stream(tls.get(), std::move(both.second), false, keep(client));
  while (!server || !client) ASSERT_EQ(io.run_one(), 1U);
  const std::array<std::byte, 9> data{std::byte{1}};
  const std::span<const std::byte> buffer = data;
  bool wrote = false;
  server->write_some(std::span(&buffer, 1), [&](const std::error_code&, std::size_t) { wrote = true; });
  while (!wrote) ASSERT_EQ(io.run_one(), 1U);
  std::array<std::byte, 9> received{};
  client->read_some(received,
                    [](const std::error_code&, std::size_t) { ADD_FAILURE() << "unexpected callback"; });
  client->stop();
  io.run_for(std::chrono::milliseconds(50));
  EXPECT_EQ(received[0], std::byte{0});
}

TEST_F(TcpWithTls, RejectsACertificateFromADifferentAuthority) {
  const std::string other = make_certificates(directory_, "other");
  const Ranks ranks(2, encrypted({one_, other}));
  const auto errors = ranks.run(rendezvous);
  EXPECT_THAT(errors[1],
              AllOf(HasSubstr("TLS handshake failed"), HasSubstr("verify failed"), HasSubstr("`tls`")));
  EXPECT_THAT(errors[0], AllOf(HasSubstr("for rank 1 of 2"), HasSubstr("failed the TLS handshake")));
}

TEST_F(TcpWithTls, ReportsATlsMismatchBetweenRanks) {
  for (const auto& directories : {std::vector<std::string>{one_, ""}, {"", one_}}) {
    const auto errors = Ranks(2, encrypted(directories)).run(rendezvous);
    EXPECT_THAT(errors[1], AllOf(HasSubstr("`tls`"), HasSubstr("the same on all ranks")));
    EXPECT_THAT(errors[0], HasSubstr("for rank 1 of 2"));
  }
}

TEST_F(TcpWithTls, ReportsAMissingOrInvalidFile) {
  const auto error = [&](const std::string& directory) {
    return Ranks(2, encrypted({directory, directory})).run_one(0, rendezvous);
  };
  EXPECT_THAT(error("/nowhere"), HasSubstr("/nowhere/ca.pem"));
  std::filesystem::permissions(one_ + "/key.pem", std::filesystem::perms::others_read,
                               std::filesystem::perm_options::add);
  EXPECT_THAT(error(one_), AllOf(HasSubstr("key.pem"), HasSubstr("chmod 600")));
  directory_.write("one/cert.pem", "no certificate");
  std::filesystem::permissions(one_ + "/key.pem", std::filesystem::perms::owner_read);
  EXPECT_THAT(error(one_), HasSubstr("cert.pem': "));
}

}  // namespace
}  // namespace tacit::tcp::test::tls_test
