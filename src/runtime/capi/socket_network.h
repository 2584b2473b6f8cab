// A tacit_network over connected stream sockets.
#pragma once

#include <vector>

#include "tacit/device.h"

namespace tacit {

// `sockets` are by rank, and must outlive the network.
tacit_network make_socket_network(int rank, std::vector<int>& sockets);

}  // namespace tacit
