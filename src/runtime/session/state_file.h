// Reads and writes node state files (docs/reference/checkpoint-format.md) and models in the safetensors
// format.
#pragma once

#include <filesystem>
#include <functional>

#include "base/archive.h"
#include "kernels/model_buffers.h"

namespace tacit {

// Visits all state that is to be saved or restored.
using StateVisitor = std::function<void(Archive&)>;

// Writes the file atomically and durably.
void write_state(const std::filesystem::path& file, const StateVisitor& state);
// Throws Error if the file is truncated, corrupt or in another format version (before restoring anything), or
// if it belongs to a different run.
void read_state(const std::filesystem::path& file, const StateVisitor& state);

// The names and shapes of a model's parameters and buffers.
struct ModelSchema {
  const Layout& layout;
  const ModelBuffers& buffers;
};

// Saves running statistics under PyTorch's names, NAME.running_mean and NAME.running_var.
void write_model(const std::filesystem::path& file, const ModelSchema& schema, ConstVec x, ConstVec buffers);
// Throws Error naming any tensor that is missing or has the wrong size. Running statistics are optional.
void read_model(const std::filesystem::path& file, const ModelSchema& schema, Vec x, Vec buffers);

}  // namespace tacit
