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

struct Order {
  std::string what, operation;
  std::size_t bytes = 0;
  long rounds = 1, batches = 1;

  [[nodiscard]] std::size_t count() const { return bytes / sizeof(float); }
};

class Orders {
 public:
  Orders(const std::string& folder, int rank)
      : in_(folder + "/to-" + std::to_string(rank)), out_(folder + "/from-" + std::to_string(rank)) {
    out_ << "{}" << std::endl;
  }

  // Returns false at the end of the input.
  bool next(Order& order) {
    std::string line;
    if (!std::getline(in_, line)) return false;
    std::istringstream words(line);
    words >> order.what >> order.operation >> order.bytes >> order.rounds >> order.batches;
    return true;
  }

  void tell(const std::vector<double>& seconds) {
    out_ << "{\"seconds\": [";
    for (std::size_t k = 0; k < seconds.size(); ++k) out_ << (k > 0 ? ", " : "") << seconds[k];
    out_ << "]}" << std::endl;
  }
  void tell_worst(double worst) { out_ << "{\"max_error\": " << worst << "}" << std::endl; }

 private:
  std::ifstream in_;
  std::ofstream out_;
};

// Returns element `i` of a rank's input for `check`.
inline float given(int rank, std::size_t i) {
  return static_cast<float>(rank + 1) * static_cast<float>(1 + i % 7);
}

// Returns the mean over all ranks or, for gossip, over this rank and its predecessor.
inline float expected(const std::string& operation, int rank, int size, std::size_t i) {
  if (operation != "gossip") return static_cast<float>(size + 1) / 2 * static_cast<float>(1 + i % 7);
  return (given(rank, i) + given((rank + size - 1) % size, i)) / 2;
}

inline double worst_of(const Order& order, int rank, int size, const float* result) {
  double worst = 0;
  for (std::size_t i = 0; i < order.count(); ++i) {
    const double wanted = expected(order.operation, rank, size, i);
    const double off = std::abs(static_cast<double>(result[i]) - wanted) / wanted;
    worst = off <= worst ? worst : off;  // also catches NaN
  }
  return worst;
}

}  // namespace tacit::bench
