// Topologies that list their links, through the public interface.
#pragma once

#include "algorithms/topology/topology.h"
#include "tacit/extension.h"

namespace tacit::topology {

// Validates and stores the links of all rounds.
class Linked : public TopologyConfig {
 public:
  Linked(std::string name, std::unique_ptr<extension::TopologyRule> definition)
      : name_(std::move(name)), definition_(std::move(definition)) {}

  [[nodiscard]] bool is_static(int nodes) const final { return rounds(nodes) == 1; }

 private:
  [[nodiscard]] std::unique_ptr<Graph> make_graph(int nodes) const final;
  [[nodiscard]] long rounds(int nodes) const;

  const std::string name_;
  const std::unique_ptr<extension::TopologyRule> definition_;
};

// Returns the topology that a user has defined.
std::unique_ptr<TopologyConfig> make_extension_topology(Args& args);

}  // namespace tacit::topology
