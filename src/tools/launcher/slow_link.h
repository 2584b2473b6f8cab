// Emulates a slow link on the loopback interface, without privileges.
#pragma once

namespace tacit::launch {

// Starts a TCP proxy for a local port that limits the rate of each connection in each direction, and returns
// the proxy's port. Its threads inherit the caller's signal mask and run until the process exits. Throws
// Error if it cannot listen.
int start_slow_link(int target_port, double bytes_per_s);

}  // namespace tacit::launch
