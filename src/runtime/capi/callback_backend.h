// The backend for callers that supply their own network as callbacks.
#pragma once

#include <memory>

#include "backends/backend.h"
#include "tacit/device.h"

namespace tacit {

// Throws Error if the network is invalid. The callbacks are in use until the backend is destroyed.
std::unique_ptr<Backend> make_callback_backend(const tacit_network& network, double timeout_s);

}  // namespace tacit
