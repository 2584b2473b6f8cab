// MPI baseline: in-place and out-of-place MPI_Allreduce, and MPI_Sendrecv followed by mixing.
#include <mpi.h>

#include <algorithm>
#include <cstdio>

#include "bench/net/orders.h"

namespace tacit::bench {
namespace {

constexpr std::size_t alignment = std::size_t{1} << 21;

float* memory(std::size_t bytes) {
  const std::size_t whole = (bytes + alignment - 1) / alignment * alignment;
  auto* numbers = static_cast<float*>(std::aligned_alloc(alignment, whole));
  for (std::size_t i = 0; i < whole / sizeof(float); ++i) numbers[i] = 1;
  return numbers;
}

class Rank {
 public:
  Rank() {
    MPI_Comm_rank(MPI_COMM_WORLD, &rank_);
    MPI_Comm_size(MPI_COMM_WORLD, &size_);
  }

  [[nodiscard]] int rank() const { return rank_; }

  void answer(const Order& order, Orders& orders) {
    if (order.bytes > bytes_) {
      std::free(x_);
      std::free(other_);
      x_ = memory(bytes_ = order.bytes);
      other_ = memory(bytes_);
    }
    if (order.what == "check") return check(order, orders);
    std::vector<double> seconds;
    for (long batch = 0; batch < order.batches; ++batch) {
      MPI_Barrier(MPI_COMM_WORLD);
      const double begin = MPI_Wtime();
      for (long round = 0; round < order.rounds; ++round) (void)play(order);
      seconds.push_back(MPI_Wtime() - begin);
    }
    for (std::size_t i = 0; i < order.count(); ++i) x_[i] = 1;  // reset the accumulated sums
    orders.tell(seconds);
  }

 private:
  void check(const Order& order, Orders& orders) {
    for (std::size_t i = 0; i < order.count(); ++i) x_[i] = given(rank_, i);
    float* result = play(order);
    const float share = order.operation == "gossip" ? 1 : 1 / static_cast<float>(size_);
    for (std::size_t i = 0; i < order.count(); ++i) result[i] *= share;
    orders.tell_worst(worst_of(order, rank_, size_, result));
  }

  // Runs one round and returns the result buffer.
  float* play(const Order& order) {
    const int count = static_cast<int>(order.count());
    if (order.operation.starts_with("write") && order.what == "run") std::fill_n(x_, count, 1.0F);
    if (order.operation.ends_with("mean")) {
      MPI_Allreduce(MPI_IN_PLACE, x_, count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
      return x_;
    }
    if (order.operation.ends_with("mean-out-of-place")) {
      MPI_Allreduce(x_, other_, count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
      return other_;
    }
    MPI_Sendrecv(x_, count, MPI_FLOAT, (rank_ + 1) % size_, 0, other_, count, MPI_FLOAT,
                 (rank_ + size_ - 1) % size_, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    float* __restrict x = x_;
    const float* __restrict heard = other_;
    for (int i = 0; i < count; ++i) x[i] = 0.5F * x[i] + 0.5F * heard[i];
    return x_;
  }

  int rank_ = 0, size_ = 1;
  std::size_t bytes_ = 0;
  float *x_ = nullptr, *other_ = nullptr;
};

}  // namespace
}  // namespace tacit::bench

int main(int count, char** words) {
  MPI_Init(&count, &words);
  if (count != 2) {
    std::fprintf(stderr, "usage: mpi_rank DIR\n");
    return 2;
  }
  tacit::bench::Rank rank;
  tacit::bench::Orders orders(words[1], rank.rank());
  for (tacit::bench::Order order; orders.next(order);) rank.answer(order, orders);
  MPI_Finalize();
  return 0;
}
