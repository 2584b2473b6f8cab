// MPI baseline: in-place and out-of-place MPI_Allreduce, and MPI_Sendrecv followed by mixing.
#include <mpi.h>

#include <algorithm>
#include <cstdio>

#include "bench/net/commands.h"

namespace tacit::bench {
namespace {

constexpr std::size_t alignment = std::size_t{1} << 21;

float* memory(std::size_t bytes) {
  const std::size_t rounded = (bytes + alignment - 1) / alignment * alignment;
  auto* values = static_cast<float*>(std::aligned_alloc(alignment, rounded));
  for (std::size_t i = 0; i < rounded / sizeof(float); ++i) values[i] = 1;
  return values;
}

class Rank {
 public:
  Rank() {
    MPI_Comm_rank(MPI_COMM_WORLD, &rank_);
    MPI_Comm_size(MPI_COMM_WORLD, &size_);
  }

  [[nodiscard]] int rank() const { return rank_; }

  void handle(const RankCommand& command, CommandChannel& channel) {
    if (command.bytes > bytes_) {
      std::free(x_);
      std::free(other_);
      x_ = memory(bytes_ = command.bytes);
      other_ = memory(bytes_);
    }
    if (command.verb == "check") return check(command, channel);
    std::vector<double> seconds;
    for (long batch = 0; batch < command.batches; ++batch) {
      MPI_Barrier(MPI_COMM_WORLD);
      const double begin = MPI_Wtime();
      for (long round = 0; round < command.rounds; ++round) (void)run_round(command);
      seconds.push_back(MPI_Wtime() - begin);
    }
    for (std::size_t i = 0; i < command.count(); ++i) x_[i] = 1;  // reset the accumulated sums
    channel.reply_seconds(seconds);
  }

 private:
  void check(const RankCommand& command, CommandChannel& channel) {
    for (std::size_t i = 0; i < command.count(); ++i) x_[i] = check_input(rank_, i);
    float* result = run_round(command);
    const float scale = command.operation == "gossip" ? 1 : 1 / static_cast<float>(size_);
    for (std::size_t i = 0; i < command.count(); ++i) result[i] *= scale;
    channel.reply_max_error(max_relative_error(command, rank_, size_, result));
  }

  // Runs one round and returns the result buffer.
  float* run_round(const RankCommand& command) {
    const int count = static_cast<int>(command.count());
    if (command.operation.starts_with("write") && command.verb == "run") std::fill_n(x_, count, 1.0F);
    if (command.operation.ends_with("mean")) {
      MPI_Allreduce(MPI_IN_PLACE, x_, count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
      return x_;
    }
    if (command.operation.ends_with("mean-out-of-place")) {
      MPI_Allreduce(x_, other_, count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
      return other_;
    }
    MPI_Sendrecv(x_, count, MPI_FLOAT, (rank_ + 1) % size_, 0, other_, count, MPI_FLOAT,
                 (rank_ + size_ - 1) % size_, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    float* __restrict x = x_;
    const float* __restrict received = other_;
    for (int i = 0; i < count; ++i) x[i] = 0.5F * x[i] + 0.5F * received[i];
    return x_;
  }

  int rank_ = 0, size_ = 1;
  std::size_t bytes_ = 0;
  float *x_ = nullptr, *other_ = nullptr;
};

}  // namespace
}  // namespace tacit::bench

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  if (argc != 2) {
    std::fprintf(stderr, "usage: mpi_rank DIR\n");
    return 2;
  }
  tacit::bench::Rank rank;
  tacit::bench::CommandChannel channel(argv[1], rank.rank());
  for (tacit::bench::RankCommand command; channel.next(command);) rank.handle(command, channel);
  MPI_Finalize();
  return 0;
}
