#pragma once

#include "files/state_file.h"

namespace tacit {

// Reads a safetensors file. Throws RuntimeError, before changing anything, if a tensor is missing or has the
// wrong size. Running statistics are optional.
void read_model(const std::filesystem::path& file, const ModelSchema& schema, Vec x, Vec buffers);

}  // namespace tacit
