// A topology: a ring whose nodes are all connected to node 0.
#include <tacit/extension.h>

class Wheel : public tacit::extension::TopologyRule {
  std::vector<tacit::extension::Link> links(int nodes, long /*round*/) const override {
    std::vector<tacit::extension::Edge> edges;
    for (int i = 1; i < nodes; ++i) {
      edges.push_back({0, i});
      edges.push_back({i, i + 1 < nodes ? i + 1 : 1});
    }
    return tacit::extension::metropolis(nodes, edges);
  }
};

TACIT_EXTENSION(Wheel);
