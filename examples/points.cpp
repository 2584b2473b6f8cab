// Logistic regression on plain arrays with tacit::Session.
//
//   tacit launch --nproc-per-node 4 --no-python ./points gossip-pga
#include <tacit/session.h>

#include <array>
#include <cmath>
#include <cstdio>
#include <random>

constexpr int features = 20;
using Vector = std::array<float, features>;

// Samples a point from a Gaussian centered at label * (1/2, 1/2, ...).
Vector sample(std::mt19937& rng, float label) {
  std::normal_distribution<float> noise;
  Vector x;
  for (float& value : x) value = 0.5F * label + noise(rng);
  return x;
}

float score(const Vector& w, const Vector& x) {
  float sum = 0;
  for (int k = 0; k < features; ++k) sum += w[k] * x[k];
  return sum;
}

int main(int argc, char** argv) {
  Vector w{}, gradient{};
  tacit::Session session(argc > 1 ? argv[1] : "auto", {.steps = 300});
  session.bind(w, gradient);
  session.start();

  std::mt19937 rng(static_cast<unsigned>(session.rank()));
  constexpr float lr = 0.1F;
  for (int step = 0; step < 300; ++step) {
    const float label = rng() % 2 == 0 ? 1 : -1;
    const Vector x = sample(rng, label);
    const float error = 1 / (1 + std::exp(label * score(w, x)));
    for (int k = 0; k < features; ++k) gradient[k] = -label * error * x[k];
    session.step(-std::log(1 - error), lr, [&] {
      for (int k = 0; k < features; ++k) w[k] -= lr * gradient[k];
    });
  }

  int correct = 0;
  session.averaged([&] {
    std::mt19937 test_rng(12345);
    for (int k = 0; k < 1000; ++k) {
      const float label = k % 2 == 0 ? 1 : -1;
      if (label * score(w, sample(test_rng, label)) > 0) ++correct;
    }
  });
  session.end();
  if (session.rank() == 0) std::printf("%d ranks, accuracy %.1f%%\n", session.size(), correct / 10.0);
  return correct > 950 ? 0 : 1;
}
