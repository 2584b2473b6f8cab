#pragma once

#include "tacit/device.h"

namespace tacit::kernels {

// Runs TACIT_PASS_SEND on a piece of the model, and returns the squared norm of its change. Different pieces
// may run concurrently.
double send_piece(const tacit_pass& pass, const tacit_piece& piece);

}  // namespace tacit::kernels
