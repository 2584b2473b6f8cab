// The factories that topology.cpp registers and other files define.
#pragma once

#include <memory>

#include "algorithms/topology/topology.h"

namespace tacit::topology {

std::unique_ptr<TopologyConfig> make_random(Args& args);
std::unique_ptr<TopologyConfig> make_push(Args& args);
std::unique_ptr<TopologyConfig> make_matcha(Args& args);
std::unique_ptr<TopologyConfig> make_file(Args& args);

}  // namespace tacit::topology
