// Simulates three methods on 100 nodes, each of which has a quadratic with its own minimum.
#include <tacit/simulator.h>

#include <cmath>
#include <cstdio>

constexpr int nodes = 100;

// The mean of the nodes' minima is 1 in each coordinate.
double gradient(int node, long /*step*/, std::span<const float> x, std::span<float> result) {
  double loss = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    result[i] = x[i] - (2.0F * static_cast<float>(node) / (nodes - 1));
    loss += result[i] * result[i] / 2;
  }
  return loss;
}

int main() {
  const tacit::Topology ring = tacit::Topology::ring();
  for (const tacit::Method& method :
       {tacit::Method::parallel(), tacit::Method::gossip(ring), tacit::Method::gossip_pga(8, ring)}) {
    std::vector<float> x(1000);
    const tacit::Record last =
        tacit::simulate(method, {gradient}, x, {.nodes = nodes, .steps = 500, .optimizer = "sgd(lr=0.02)"})
            .back();
    std::printf("%-40s x = %.3f, consensus distance %.3g, %.3g s\n", method.text().c_str(), x[0],
                last.consensus_distance, last.time_s);
    if (std::abs(x[0] - 1) > 0.01) return 1;
  }
}
