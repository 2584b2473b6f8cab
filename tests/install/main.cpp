// Uses an installed tacit through its public headers.
#include <tacit/device.h>
#include <tacit/session.h>

#include <cstdio>

int main() {
  float weight = 0, gradient = 1;
  tacit::Session session;
  session.bind({&weight, 1}, {&gradient, 1});
  session.start();
  session.step(1, 0.5, [&] { weight -= 0.5F * gradient; });
  session.end();
  std::printf("tacit %s, weight %g\n", tacit_version(), weight);
  return tacit_abi() == TACIT_ABI && weight == -0.5F ? 0 : 1;
}
