// Replays a recipe's messages in SimGrid's MPI simulator and prints the simulated seconds. Usage: schedule
// RECIPE BYTES STEPS STEP_S. Like tacit's, the all-reduce sends directly between all ranks.
#include <mpi.h>
#include <smpi/smpi.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <vector>

namespace {

int rank = 0, size = 1;
char* memory = nullptr;  // shared by all ranks; the contents do not matter
std::vector<MPI_Request> requests;

void post_exchange(int to, int from, int bytes) {
  requests.resize(requests.size() + 2);
  MPI_Irecv(memory, bytes, MPI_BYTE, from, 0, MPI_COMM_WORLD, &requests[requests.size() - 2]);
  MPI_Isend(memory, bytes, MPI_BYTE, to, 0, MPI_COMM_WORLD, &requests.back());
}

void wait_all() {
  MPI_Waitall(static_cast<int>(requests.size()), requests.data(), MPI_STATUSES_IGNORE);
  requests.clear();
}

void average(int bytes) {
  for (int half = 0; half < 2; ++half) {
    for (int k = 1; k < size; ++k) post_exchange((rank + k) % size, (rank + size - k) % size, bytes / size);
    wait_all();
  }
}

void step(const char* recipe, int bytes, long number) {
  const bool averages = (number + 1) % 6 == 0;
  if (std::strcmp(recipe, "parallel") == 0) return average(bytes);
  if (std::strcmp(recipe, "gossip-ring") == 0) {
    post_exchange((rank + 1) % size, (rank + size - 1) % size, bytes);
    post_exchange((rank + size - 1) % size, (rank + 1) % size, bytes);
    return wait_all();
  }
  if (averages && std::strcmp(recipe, "gossip") != 0) return average(bytes);
  if (std::strcmp(recipe, "local") == 0) return;
  int hops = 0;
  while (2 << hops < size) ++hops;
  const int distance = 1 << (number % (hops + 1));
  post_exchange((rank + distance) % size, (rank + size - distance) % size, bytes);
  wait_all();
}

}  // namespace

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &size);
  const int bytes = std::atoi(argv[2]);
  const long steps = std::atol(argv[3]);
  memory = static_cast<char*>(SMPI_SHARED_MALLOC(static_cast<std::size_t>(bytes)));
  MPI_Barrier(MPI_COMM_WORLD);
  const double begin_s = MPI_Wtime();
  for (long k = 0; k < steps; ++k) {
    smpi_execute(std::atof(argv[4]));
    step(argv[1], bytes, k);
  }
  double elapsed_s = MPI_Wtime() - begin_s, longest_s = 0;
  MPI_Reduce(&elapsed_s, &longest_s, 1, MPI_DOUBLE, MPI_MAX, 0, MPI_COMM_WORLD);
  if (rank == 0) std::printf("%.9f\n", longest_s);
  MPI_Finalize();
}
