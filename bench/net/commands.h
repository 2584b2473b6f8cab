// The rank side of the benchmark protocol. A rank blocks on a pipe between commands, so it uses no CPU while
// the other side is measured.
//
// `run OPERATION BYTES ROUNDS BATCHES` replies {"seconds": [...]}: each batch's time, after a barrier.
// `check OPERATION BYTES` replies {"max_error": x}: the largest relative error after one round.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdlib>
#include <fstream>
#include <sstream>
#include <string>
#include <vector>

namespace tacit::bench {

struct RankCommand {
  std::string verb, operation;
  std::size_t bytes = 0;
  long rounds = 1, batches = 1;

  [[nodiscard]] std::size_t count() const { return bytes / sizeof(float); }
};

class CommandChannel {
 public:
  CommandChannel(const std::string& directory, int rank)
      : in_(directory + "/to-" + std::to_string(rank)), out_(directory + "/from-" + std::to_string(rank)) {
    out_ << "{}" << std::endl;
  }

  // Returns false at the end of the input.
  bool next(RankCommand& command) {
    std::string line;
    if (!std::getline(in_, line)) return false;
    std::istringstream fields(line);
    fields >> command.verb >> command.operation >> command.bytes >> command.rounds >> command.batches;
    return true;
  }

  void reply_seconds(const std::vector<double>& seconds) {
    out_ << "{\"seconds\": [";
    for (std::size_t k = 0; k < seconds.size(); ++k) out_ << (k > 0 ? ", " : "") << seconds[k];
    out_ << "]}" << std::endl;
  }
  void reply_max_error(double worst) { out_ << "{\"max_error\": " << worst << "}" << std::endl; }

 private:
  std::ifstream in_;
  std::ofstream out_;
};

// Returns element `i` of a rank's input for `check`.
inline float check_input(int rank, std::size_t i) {
  return static_cast<float>(rank + 1) * static_cast<float>(1 + i % 7);
}

// Returns the mean over all ranks or, for gossip, over this rank and its predecessor.
inline float expected(const std::string& operation, int rank, int size, std::size_t i) {
  if (operation != "gossip") return static_cast<float>(size + 1) / 2 * static_cast<float>(1 + i % 7);
  return (check_input(rank, i) + check_input((rank + size - 1) % size, i)) / 2;
}

inline double max_relative_error(const RankCommand& command, int rank, int size, const float* result) {
  double worst = 0;
  for (std::size_t i = 0; i < command.count(); ++i) {
    const double reference = expected(command.operation, rank, size, i);
    const double error = std::abs(static_cast<double>(result[i]) - reference) / reference;
    worst = error <= worst ? worst : error;  // also catches NaN
  }
  return worst;
}

}  // namespace tacit::bench
