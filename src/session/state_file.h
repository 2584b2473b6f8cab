// Files of what a node carries from step to step (docs/checkpoint-format.md), and of models in the format of
// safetensors, which PyTorch and others read.
#pragma once

#include <filesystem>
#include <functional>

#include "base/archive.h"
#include "math/model_buffers.h"

namespace tacit {

// Visits everything that is to be kept.
using State = std::function<void(Archive&)>;

// On the disk, whole and under its name, when this returns.
void write_state(const std::filesystem::path& file, const State& state);
// Throws Error for a file that is cut, changed or of another run, before anything has been read back.
void read_state(const std::filesystem::path& file, const State& state);

// Where it comes from, or where it goes: the parameters, and what `Carried` describes.
struct NamedModel {
  const Layout& layout;
  const Carried& carried;
};

// Running statistics become NAME.running_mean and NAME.running_var, as PyTorch calls them.
void write_model(const std::filesystem::path& file, const NamedModel& names, ConstVec x, ConstVec carried);
// Throws Error naming what is missing or has another size. Statistics may be missing.
void read_model(const std::filesystem::path& file, const NamedModel& names, Vec x, Vec carried);

}  // namespace tacit
