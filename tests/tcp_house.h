// A test fixture with a Listener for rank 0, its accepted peers, and a Dialer.
#pragma once

#include <gtest/gtest.h>

#include <atomic>
#include <chrono>
#include <future>
#include <string>
#include <thread>
#include <vector>

#include "tcp_ranks.h"
#include "world/tcp/connect.h"

namespace tacit::tcp::test {

inline Hello hello_of(int rank, const std::string& job = "a job") {
  Hello hello;
  hello.rank = static_cast<std::uint32_t>(rank);
  hello.size = 4;
  hello.host = "here";
  hello.pid = 41;
  hello.job = hash_of(job);
  return hello;
}

class House final : private AcceptPolicy {
 public:
  explicit House(const std::string& secret = some_secret, std::size_t half_open = 64, double deadline_s = 5)
      : secret_(find_secret(only({{"TACIT_SECRET", secret}}))),
        loop_([](const std::string& what) { ADD_FAILURE() << what; }),
        port_(loop_, {secret_, nullptr, half_open, deadline_s}, *this),
        dialer_(loop_, secret_, nullptr) {
    loop_.run([this] { port_.open("127.0.0.1", 0); });
  }
  ~House() override { loop_.stop(); }

  [[nodiscard]] const Secret& secret() const { return secret_; }
  Loop& loop() { return loop_; }
  void stay_shut() { open_ = false; }

  int number() {
    int number = 0;
    loop_.run([&] { number = port_.number(); });
    return number;
  }
  std::size_t half_open() {
    std::size_t count = 0;
    loop_.run([&] { count = port_.half_open(); });
    return count;
  }
  std::string remarks() {
    std::string text;
    loop_.run([&] { text = port_.remarks(); });
    return text;
  }
  // Waits up to ten seconds for the rejection summary to contain `text`.
  bool remarks_on(const std::string& what) {
    for (int k = 0; k < 1000 && remarks().find(what) == std::string::npos; ++k) {
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
    return remarks().find(what) != std::string::npos;
  }
  Called call(int port, const Hello& mine, double deadline_s = 10) {
    std::promise<Called> called;
    loop_.run([&] {
      dialer_.call({"127.0.0.1", port, 0, deadline_s}, mine,
                   [&](Called result) { called.set_value(std::move(result)); });
    });
    return called.get_future().get();
  }
  // Returns true if a connection with this hello is accepted.
  bool lets_in(const Hello& mine) {
    Called called = call(number(), mine);
    const bool in = called.stream != nullptr;
    loop_.run([&] { called.stream.reset(); });
    return in;
  }
  std::vector<AuthenticatedPeer>& peers() { return peers_; }

 private:
  Hello hello() const override { return hello_of(0); }
  bool expects(const Hello& /*caller*/) override { return open_; }
  void enter(AuthenticatedPeer peer) override { peers_.push_back(std::move(peer)); }

  const Secret secret_;
  std::atomic<bool> open_ = true;
  Loop loop_;
  std::vector<AuthenticatedPeer> peers_;
  Port port_;
  Dialer dialer_;
};

}  // namespace tacit::tcp::test
