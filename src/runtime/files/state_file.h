// Reads and writes node state files (docs/reference/file-formats.md) and models in the safetensors format.
#pragma once

#include <exception>
#include <filesystem>
#include <functional>
#include <optional>

#include "base/archive.h"
#include "files/atomic_file.h"
#include "kernels/model_buffers.h"

namespace tacit {

// Visits all state that is to be saved or restored.
using StateVisitor = std::function<void(Archive&)>;

// Writes the file atomically and durably.
void write_state(const std::filesystem::path& file, const StateVisitor& state);
// Throws RuntimeError if the file is truncated, corrupt or in another format version (before restoring
// anything), or if it belongs to a different run.
void read_state(const std::filesystem::path& file, const StateVisitor& state);

// The names and shapes of a model's parameters and buffers.
struct ModelSchema {
  // A tensor in a safetensors file, and its position in the parameters or the model buffers.
  struct Tensor {
    std::string name;
    std::vector<std::size_t> shape;
    std::size_t offset, size;
    bool is_buffer;
  };
  [[nodiscard]] std::vector<Tensor> tensors() const;

  const Layout& layout;
  const ModelBuffers& buffers;
};

// Writes a model piece by piece, atomically and durably. Only commit() throws WriteError, so that a full disk
// cannot interrupt the collective that supplies the pieces.
class ModelWriter {
 public:
  ModelWriter(const std::filesystem::path& file, const ModelSchema& schema);

  // Writes the next parameters.
  void append(ConstVec values);
  // Adds the running statistics under PyTorch's names, NAME.running_mean and NAME.running_var.
  void commit(ConstVec buffers);

 private:
  const ModelSchema schema_;
  std::optional<AtomicFile> file_;
  std::exception_ptr error_;
};

}  // namespace tacit
