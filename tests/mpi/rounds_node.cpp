// Runs every kind of round on a backend and compares the results bitwise with the expected values. Each node
// can compute the inputs of all nodes.
#include <fmt/core.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <exception>

#include "backends/backend.h"
#include "base/error.h"
#include "base/key.h"
#include "kernels/ops.h"
#include "simulator/backends.h"

namespace tacit::test {
namespace {

constexpr std::size_t max_elements = 700001;

// Returns the random key for the input of `rank` at `step`.
Key key_of(int rank, long step) {
  return Key(7).at(static_cast<std::uint64_t>(rank)).at(static_cast<std::uint64_t>(step));
}

float value_at(const Key& key, std::size_t i) {
  return static_cast<float>(static_cast<std::int64_t>(key.bits(i))) * 1e-15f;
}

double scalar_of(int rank, long step, std::size_t i) {
  return static_cast<double>(value_at(key_of(rank, -step), i));
}

struct Shape {
  std::size_t size = 0, scalars = 0;
  DType dtype = DType::float32;
  int weights = 0;  // 0: all 1; 1: alternating 0 and 1; 2: all 0; 3: 1 for the last member only
};

double weight_of(const Shape& shape, const Group& group, int index) {
  switch (shape.weights) {
    case 1: return index % 2;
    case 2: return 0;
    case 3: return index + 1 == group.count ? 1 : 0;
    default: return 1;
  }
}

void fill_input(const Shape& shape, int rank, long step, Vec out) {
  const Key key = key_of(rank, step);
  for (std::size_t i = 0; i < shape.size; ++i) out[i] = value_at(key, i);
  ops::round({out.data(), shape.size}, shape.dtype);
}

void require(bool condition, const std::string& message) {
  if (!condition) fail("{}", message);
}

class Rounds final : public NodeProgram {
 public:
  explicit Rounds(Engine& engine)
      : engine_(engine),
        rank_(engine.rank()),
        size_(engine.size()),
        unshared_(max_elements),
        expected_(max_elements) {
    for (Vec& buffer : buffers_) {
      const auto memory = engine.memory(max_elements * sizeof(float));
      require(std::all_of(memory.begin(), memory.end(), [](std::byte b) { return b == std::byte{}; }),
              "not zeroed");
      buffer = {reinterpret_cast<float*>(memory.data()), max_elements};
    }
  }

  bool advance() override {
    all_reduces();
    concurrent_all_reduces();
    for (const std::size_t size : {std::size_t{0}, std::size_t{5}, std::size_t{5000}, max_elements}) {
      for (const std::size_t scalars : {0, 1, 600}) exchanges(size, scalars);
      overlapped_exchanges(size);
    }
    messages();
    return false;
  }

 private:
  [[nodiscard]] std::vector<Group> groups() const {
    std::vector<Group> result = {{0, 1, size_}, {rank_, 1, 1}, {rank_ % 2, 2, (size_ - rank_ % 2 + 1) / 2}};
    const int half = (size_ + 1) / 2;
    result.push_back(rank_ < half ? Group{0, 1, half} : Group{half, 1, size_ - half});
    return result;
  }

  void all_reduces() {
    for (const std::size_t size : {std::size_t{0}, std::size_t{1}, std::size_t{37}, std::size_t{256},
                                   std::size_t{257}, std::size_t{40003}, max_elements}) {
      const bool is_long = size > 100000;
      for (const std::size_t scalars : {0, 3, 600}) {
        if (is_long && scalars != 3) continue;
        for (const DType dtype : {DType::float32, DType::bf16, DType::fp16}) {
          for (int weights = 0; weights < 4; ++weights) {
            if (is_long && dtype != DType::float32 && weights != 1) continue;
            all_reduce_in_all_groups({size, scalars, dtype, weights});
          }
        }
      }
    }
  }

  void all_reduce_in_all_groups(const Shape& shape) {
    // A channel must always have the same members.
    constexpr Channel channel_of[] = {Channel::average, Channel::group, Channel::gradients,
                                      Channel::momentum};
    const std::vector<Group> all = groups();
    for (std::size_t k = 0; k < all.size(); ++k) {
      if (shape.size > 100000 && k == 1) continue;
      all_reduce(shape, all[k], channel_of[k], buffers_[0]);
      if (shape.weights == 1) all_reduce(shape, all[k], channel_of[k], unshared_);
    }
  }

  struct OpenRound {
    Request request;
    Shape shape;
    Group group;
    long step = 0;
    Vec buffer;
    std::vector<double> scalars;
  };

  OpenRound open(const Shape& shape, const Group& group, Channel channel, Vec buffer) {
    OpenRound round{{}, shape, group, ++step_, buffer, {}};
    for (std::size_t r = 0; r < shape.scalars; ++r) round.scalars.push_back(scalar_of(rank_, step_, r));
    fill_input(shape, rank_, step_, buffer);
    const double weight = weight_of(shape, group, (rank_ - group.first) / group.stride);
    round.request = engine_.all_reduce(
        {channel, step_, {buffer.data(), shape.size}, round.scalars, group, weight, shape.dtype});
    return round;
  }

  void all_reduce(const Shape& shape, const Group& group, Channel channel, Vec buffer) {
    OpenRound round = open(shape, group, channel, buffer);
    close(round);
  }

  void close(OpenRound& round) {
    round.request.finish();
    expect(round);
    require(std::memcmp(expected_.data(), round.buffer.data(), 4 * round.shape.size) == 0,
            fmt::format(
                "rank {}: wrong average of {} elements (dtype {}, weights {}) over {} ranks starting at {}",
                rank_, round.shape.size, static_cast<int>(round.shape.dtype), round.shape.weights,
                round.group.count, round.group.first));
    for (std::size_t r = 0; r < round.shape.scalars; ++r) {
      double sum = 0;
      for (int k = 0; k < round.group.count; ++k) sum += scalar_of(round.group.member(k), round.step, r);
      require(round.scalars[r] == sum, fmt::format("rank {}: scalar {} is wrong", rank_, r));
    }
  }

  // Accumulates in rank order and then divides, like `ops::mean`.
  void expect(const OpenRound& round) {
    const std::size_t size = round.shape.size;
    bool all = true;
    for (int k = 0; k < round.group.count; ++k) all = all && weight_of(round.shape, round.group, k) == 0;
    std::vector<float> input(size);
    float count = 0;
    for (int k = 0; k < round.group.count; ++k) {
      if (!all && weight_of(round.shape, round.group, k) == 0) continue;
      fill_input(round.shape, round.group.member(k), round.step, input);
      for (std::size_t i = 0; i < size; ++i) expected_[i] = count > 0 ? expected_[i] + input[i] : input[i];
      ++count;
    }
    for (std::size_t i = 0; i < size; ++i) expected_[i] /= count;
    ops::round({expected_.data(), size}, round.shape.dtype);
  }

  // Rounds on different channels may overlap.
  void concurrent_all_reduces() {
    for (int k = 0; k < 8; ++k) {
      const Group all{0, 1, size_};
      OpenRound first = open({300000, 5}, all, Channel::average, buffers_[0]);
      OpenRound second = open({70000, 2, DType::float32, k % 4}, all, Channel::measure, buffers_[1]);
      close(first);
      close(second);
    }
  }

  void ring(int hop) {
    to_ = {(rank_ + hop) % size_};
    from_ = {(rank_ + size_ - hop % size_) % size_};
    if (hop == 2 && size_ > 2) {  // two peers, in rank order
      to_.push_back((rank_ + 1) % size_);
      from_.push_back((rank_ + size_ - 1) % size_);
      std::sort(to_.begin(), to_.end());
      std::sort(from_.begin(), from_.end());
    }
    if (to_.front() == rank_) to_.clear(), from_.clear();
  }

  Request start_exchange(std::size_t size, std::size_t scalars, Vec buffer,
                         std::vector<double>& scalar_values) {
    ++step_;
    fill_input({size, 0}, rank_, step_, buffer);
    scalar_values.resize(scalars);
    for (std::size_t r = 0; r < scalars; ++r) scalar_values[r] = scalar_of(rank_, step_, r);
    return engine_.exchange(
        {Channel::gossip, step_, {{buffer.data(), size}, {}, scalar_values}, to_, from_, 4 * size});
  }

  void check_messages(std::span<const Message> messages, std::size_t size, std::size_t scalars, long step) {
    require(messages.size() == from_.size(), "wrong number of messages");
    for (std::size_t k = 0; k < messages.size(); ++k) {
      const Message& message = messages[k];
      require(message.buffer.size == size && message.scalars.size() == scalars, "wrong message size");
      fill_input({size, 0}, from_[k], step, expected_);
      require(std::memcmp(expected_.data(), message.buffer.data, 4 * size) == 0,
              fmt::format("rank {}: the {} elements from rank {} are wrong", rank_, size, from_[k]));
      for (std::size_t r = 0; r < scalars; ++r) {
        require(message.scalars[r] == scalar_of(from_[k], step, r), "a scalar is wrong");
      }
    }
  }

  void exchanges(std::size_t size, std::size_t scalars) {
    for (const int hop : {1, 2, 3}) {
      ring(hop);
      for (const Vec buffer : {buffers_[0], Vec(unshared_)}) {
        std::vector<double> scalar_values;
        Request request = start_exchange(size, scalars, buffer, scalar_values);
        check_messages(request.wait(), size, scalars, step_);
        request.release();
        request.wait_sent();
      }
    }
  }

  // Each round is received while the next one is in flight.
  void overlapped_exchanges(std::size_t size) {
    ring(1);
    std::vector<double> scalar_values[2];
    Request requests[2];
    for (int k = 0; k < 10; ++k) {
      requests[k % 2].wait_sent();
      requests[k % 2] =
          start_exchange(size, 2, buffers_[static_cast<std::size_t>(k % 2)], scalar_values[k % 2]);
      if (k == 0) continue;
      Request& before = requests[1 - k % 2];
      check_messages(before.wait(), size, 2, step_ - 1);
      before.release();
    }
    check_messages(requests[1].wait(), size, 2, step_);
    requests[1].release();
    for (Request& request : requests) request.wait_sent();
  }

  // Encoded messages of varying length.
  void messages() {
    for (int k = 0; k < 40; ++k) {
      ring(1 + k % 3);
      ++step_;
      const std::size_t max_bytes = k % 2 == 0 ? 100 : 3000000;
      const auto length = [&](int rank) {
        return Key(3)
            .at(static_cast<std::uint64_t>(rank))
            .below(max_bytes + 1, static_cast<std::uint64_t>(step_));
      };
      const std::vector<std::byte> input(length(rank_), std::byte(rank_ + k));
      const double scalar = rank_;
      Request request =
          engine_.exchange({Channel::tracking, step_, {{}, input, {&scalar, 1}}, to_, from_, max_bytes});
      const auto received = request.wait();
      for (std::size_t m = 0; m < received.size(); ++m) {
        const auto bytes = received[m].bytes;
        require(bytes.size() == length(from_[m]), "wrong encoded message length");
        require(std::all_of(bytes.begin(), bytes.end(),
                            [&](std::byte b) { return b == std::byte(from_[m] + k); }),
                "wrong encoded bytes");
        require(received[m].scalars[0] == from_[m], "wrong scalar in an encoded message");
      }
      request.release();
      request.wait_sent();
    }
  }

  Engine& engine_;
  const int rank_, size_;
  long step_ = 0;
  Vec buffers_[2];
  std::vector<float> unshared_, expected_;
  std::vector<int> to_, from_;
};

}  // namespace
}  // namespace tacit::test

int main(int argc, char** argv) {
  try {
    if (argc != 2) throw std::invalid_argument("usage: rounds_node BACKEND");
    const auto backend = tacit::backends().make(argv[1]);
    for (int k = 0; k < 2; ++k) {
      backend->run([](tacit::Engine& engine) { return std::make_unique<tacit::test::Rounds>(engine); });
    }
    if (backend->first_rank() == 0) fmt::print("as it must be\n");
    return 0;
  } catch (const std::exception& error) {
    fmt::print(stderr, "rounds_node: {}\n", error.what());
    return 1;
  }
}
