// Trains through the C API while rank 1 is stopped, and prints the other ranks' status.
// Usage: status_node BACKEND
#include <csignal>
#include <cstdio>

#include "../capi/rank.h"

int main(int /*argc*/, char** argv) {
  tacit::test::CapiRank run("parallel");
  tacit_set(run.session, "backend", argv[1]);
  int status = tacit_start(run.session);
  if (status == TACIT_OK) status = run.step(3);
  if (tacit_rank(run.session) == 1) raise(SIGSTOP);
  if (status == TACIT_OK) status = run.step(30);
  std::printf("status %d: %s\n", status, tacit_last_error());
  std::fflush(stdout);
  return 1;
}
