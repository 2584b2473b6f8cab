// Tests that a job is unaffected by hostile traffic on its ports.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <atomic>
#include <bit>
#include <filesystem>
#include <fstream>
#include <random>
#include <set>
#include <sstream>
#include <thread>

#include "raw_socket.h"
#include "tcp_ranks.h"
#include "world/tcp/handshake.h"

namespace tacit::tcp::test::tcp_siege_test {
namespace {

using testing::Each;

// Returns the ports on which this process listens.
std::vector<int> listening() {
  std::set<std::string> own;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    std::error_code gone;
    const std::string name = std::filesystem::read_symlink(entry.path(), gone).string();
    if (name.starts_with("socket:[")) own.insert(name.substr(8, name.size() - 9));
  }
  std::vector<int> ports;
  std::ifstream table("/proc/net/tcp");
  for (std::string line; std::getline(table, line);) {
    std::istringstream words(line);
    std::string word[10];
    for (std::string& one : word) words >> one;
    if (word[3] == "0A" && own.contains(word[9])) ports.push_back(std::stoi(word[1].substr(9), nullptr, 16));
  }
  return ports;
}

std::vector<std::byte> noise(std::mt19937& draw) {
  std::vector<std::byte> bytes(draw() % 600);
  for (std::byte& one : bytes) one = static_cast<std::byte>(draw());
  return bytes;
}

// Returns a well-formed hello with the wrong secret, followed by random bytes.
std::vector<std::byte> lie(std::mt19937& draw) {
  static const Secret none;
  Hello hello;
  hello.rank = draw() % 4;
  hello.size = 3;
  hello.purpose = draw() % 2 == 0 ? Purpose::control : Purpose::data;
  hello.epoch = draw() % 3;
  hello.job = hash_of("");
  const Caller caller(none, hello);
  std::vector<std::byte> bytes(caller.hello().begin(), caller.hello().end());
  const std::vector<std::byte> more = noise(draw);
  bytes.insert(bytes.end(), more.begin(), more.end());
  return bytes;
}

// Returns the bits of all-reduced sums that are sensitive to the summation order.
std::vector<std::uint64_t> sums(const Ranks& ranks, const std::function<void()>& meanwhile) {
  std::vector<std::uint64_t> bits;
  std::atomic<bool> begun = false, enough = false;
  std::vector<std::string> errors;
  {
    std::jthread job([&] {
      errors = ranks.run([&](World& world) {
        world.run(steps([&](Engine& engine, long step) {
          std::vector<double> scalars(50000);
          for (std::size_t k = 0; k < scalars.size(); ++k) {
            scalars[k] =
                1.0 / static_cast<double>(1 + k + static_cast<std::size_t>(3 * step + engine.rank()));
          }
          Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, engine.size()}});
          request.finish();
          if (engine.rank() == 0 && step < 20) {
            for (std::size_t k = 0; k < scalars.size(); k += 1000)
              bits.push_back(std::bit_cast<std::uint64_t>(scalars[k]));
          }
          begun = true;
          // Rank 0 decides when all ranks stop.
          std::vector<double> stop = {engine.rank() == 0 && enough ? 1.0 : 0.0};
          Request vote = engine.mean({Channel::measure, step, {}, stop, {0, 1, engine.size()}});
          vote.finish();
          return step < 20 || stop[0] == 0;
        }));
      });
    });
    while (!begun) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    meanwhile();
    enough = true;
  }
  EXPECT_THAT(errors, Each(""));
  return bits;
}

TEST(TcpHostileTraffic, ResultsAreBitwiseUnchanged) {
  allow_many_descriptors();
  const Ranks ranks(3, [](int, JobSettings& settings) {
    settings.environment = only({{"TACIT_SECRET", some_secret}});
  });
  const auto peace = sums(ranks, [] {});
  ASSERT_FALSE(peace.empty());
  const auto war = sums(ranks, [] {
    std::mt19937 draw(7);
    const std::vector<int> ports = listening();
    EXPECT_EQ(ports.size(), 3U);
    std::vector<RawSocket> idle;
    for (int k = 0; k < 400; ++k) {
      for (const int port : ports) {
        idle.emplace_back(port);
        if (k % 2 == 0) idle.back().send(k % 4 == 0 ? noise(draw) : lie(draw));
        if (k % 8 == 0) idle.pop_back();
      }
    }
    EXPECT_GT(idle.size(), 1000U);
  });
  EXPECT_EQ(war, peace);
}

}  // namespace
}  // namespace tacit::tcp::test::tcp_siege_test
