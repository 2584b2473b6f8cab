// What the tests of the public headers share.
#pragma once

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <tacit/session.h>
#include <tacit/simulator.h>
#include <unistd.h>

#include <cmath>
#include <fstream>

namespace public_test {

// A directory that is removed with the object.
struct Scratch {
  Scratch() {
    std::string pattern = std::filesystem::temp_directory_path() / "tacit-XXXXXX";
    path = mkdtemp(pattern.data());
  }
  ~Scratch() { std::filesystem::remove_all(path); }

  std::filesystem::path path;
};

// Returns the message of the tacit::Error that `body` throws, or an empty string.
template <class Body>
std::string message_of(const Body& body) {
  try {
    body();
  } catch (const tacit::Error& error) {
    return error.what();
  }
  return "";
}

// A quadratic whose minimum is about 1, and differs a little between nodes and steps.
inline double gradient(int node, long step, std::span<const float> x, std::span<float> result) {
  double loss = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    result[i] = x[i] - 1 - 0.01F * static_cast<float>((node * 7 + step * 3 + static_cast<long>(i)) % 11 - 5);
    loss += result[i] * result[i] / 2;
  }
  return loss;
}

struct Outcome {
  std::vector<float> model;
  std::vector<tacit::Record> records;

  [[nodiscard]] std::vector<long> periods() const {
    std::vector<long> all;
    for (const tacit::Record& record : records) all.push_back(record.period);
    return all;
  }
};

inline Outcome simulate(const tacit::Method& method, int nodes = 6) {
  Outcome outcome{std::vector<float>(100), {}};
  outcome.records =
      tacit::simulate(method, {gradient}, outcome.model,
                      {.nodes = nodes, .steps = 300, .optimizer = "sgd(lr=0.03)", .log_every = 1});
  return outcome;
}

// Calls `body(rank, options)` in a forked process for each rank of a job. Returns their errors.
template <class Body>
std::vector<std::string> run_ranks(int ranks, const Body& body) {
  const Scratch scratch;
  std::vector<pid_t> children;
  std::fflush(nullptr);
  for (int rank = 0; rank < ranks; ++rank) {
    children.push_back(fork());
    if (children.back() != 0) continue;
    const std::string backend = "tcp(rank=" + std::to_string(rank) + ", nodes=" + std::to_string(ranks) +
                                ", rendezvous=" + (scratch.path / "job").string() + ")";
    std::ofstream(scratch.path / std::to_string(rank))
        << message_of([&] { body(rank, tacit::SessionOptions{.steps = 300, .backend = backend}); });
    std::fflush(nullptr);
    _exit(testing::Test::HasFailure() ? 1 : 0);
  }
  std::vector<std::string> errors(ranks);
  for (int rank = 0; rank < ranks; ++rank) {
    int status = -1;
    waitpid(children[rank], &status, 0);
    EXPECT_EQ(status, 0) << "rank " << rank;
    std::getline(std::ifstream(scratch.path / std::to_string(rank)), errors[rank], '\0');
  }
  return errors;
}

// A rank that trains the quadratic.
struct Rank {
  Rank(const tacit::Method& method, const tacit::SessionOptions& options) : session(method, options) {
    session.bind(x, slopes);
    session.start();
  }
  void train_until(long end) {
    for (long step = session.stats().step; step < end; ++step) {
      session.step(gradient(session.rank(), step, x, slopes), 0.03, [this] {
        for (std::size_t i = 0; i < x.size(); ++i) x[i] -= 0.03F * slopes[i];
      });
    }
  }

  std::vector<float> x = std::vector<float>(100), slopes = x;
  tacit::Session session;
};

}  // namespace public_test
