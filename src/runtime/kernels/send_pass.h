#pragma once

#include "kernels/buffer.h"
#include "tacit/device.h"

namespace tacit::kernels {

// Runs TACIT_PASS_SEND on a piece of the model, and returns the squared norm of its change. Different pieces
// may run concurrently.
double send_piece(const tacit_pass& pass, const tacit_piece& piece);

// Applies a pass's weight decay and mean to the elements of the shared model from `first` on.
void update_shared(const tacit_pass& pass, std::size_t first, Buffer shared);

// See tacit_add_drift.
bool add_drift(const tacit_piece& piece);

}  // namespace tacit::kernels
