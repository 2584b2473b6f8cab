/* Linear regression with local SGD through the C API. The example computes gradients and updates itself, and
 * tacit averages the models every 10 steps.
 *
 *   tacit launch --nproc-per-node 4 --no-python ./plain
 */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <tacit/tacit.h>

/* Exits on an error, and otherwise returns the result. */
static int check(int result) {
  if (result >= 0) return result;
  fprintf(stderr, "plain: %s\n", tacit_last_error());
  exit(1);
}

int main(void) {
  double line[2] = {0, 0}, gradient[2];
  const tacit_tensor parameters = {"line", line, 1, 2, TACIT_FLOAT64};
  const tacit_tensor gradients = {"line", gradient, 1, 2, TACIT_FLOAT64};

  tacit_session* session;
  check(tacit_open("local(period=10)", &session));
  check(tacit_bind(session, TACIT_PARAMETERS, 0, &parameters, 1));
  check(tacit_bind(session, TACIT_GRADIENTS, 0, &gradients, 1));
  check(tacit_start(session));

  /* Each rank samples different points around y = 3 x + 1. */
  srand((unsigned)tacit_rank(session) + 1);
  const double lr = 0.05;
  for (int step = 0; step < 500; ++step) {
    const double x = 2.0 * rand() / RAND_MAX - 1, noise = 0.1 * (2.0 * rand() / RAND_MAX - 1);
    const double error = line[0] * x + line[1] - (3 * x + 1 + noise);
    gradient[0] = error * x;
    gradient[1] = error;
    if (check(tacit_begin_step(session, error * error / 2, lr, 1)) == TACIT_UPDATE_SKIP) continue;
    for (int k = 0; k < 2; ++k) line[k] -= lr * gradient[k];
    check(tacit_end_step(session));
  }
  check(tacit_end(session));
  if (tacit_rank(session) == 0) printf("%d ranks: y = %.2f x + %.2f\n", tacit_size(session), line[0], line[1]);
  tacit_close(session);
  return fabs(line[0] - 3) < 0.3 && fabs(line[1] - 1) < 0.1 ? 0 : 1;
}
