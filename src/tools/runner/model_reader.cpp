#include "runner/model_reader.h"

#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"

namespace tacit {
namespace {

// Reads the tensors of a safetensors file.
class ModelReader {
 public:
  explicit ModelReader(const std::filesystem::path& file)
      : path_(file.string()), input_(file, std::ios::binary) {
    std::error_code error;
    const std::uintmax_t size = std::filesystem::file_size(file, error);
    if (error || !input_) fail<ErrorKind::io>("cannot read {}", path_);
    std::uint64_t header_size = 0;
    if (size < sizeof header_size) fail_invalid();
    read(0, &header_size, sizeof header_size);
    if (header_size > size - sizeof header_size) fail_invalid();
    std::string text(header_size, '\0');
    read(sizeof header_size, text.data(), text.size());
    header_ = nlohmann::json::parse(text, nullptr, false);
    if (!header_.is_object()) fail_invalid();
    data_start_ = sizeof header_size + header_size;
    data_bytes_ = size - data_start_;
  }

  // Returns the position of a tensor in the file. Only a buffer may be missing.
  [[nodiscard]] std::optional<std::size_t> find(const ModelSchema::Tensor& tensor) const try {
    const auto entry = header_.find(tensor.name);
    if (entry == header_.end() && tensor.is_buffer) return std::nullopt;
    if (entry == header_.end())
      fail("{} has no tensor '{}'; it belongs to a different model", path_, tensor.name);
    const auto offsets = entry->at("data_offsets").get<std::vector<std::size_t>>();
    if (entry->at("dtype") != "F32") fail("{}: '{}' must be float32 (F32)", path_, tensor.name);
    if (offsets.size() != 2 || offsets[0] > offsets[1] || offsets[1] > data_bytes_)
      fail("{} is truncated", path_);
    if (const std::size_t bytes = offsets[1] - offsets[0]; bytes != tensor.size * sizeof(float)) {
      fail("{}: '{}' has {} elements, but this model expects {}", path_, tensor.name, bytes / sizeof(float),
           tensor.size);
    }
    return data_start_ + offsets[0];
  } catch (const nlohmann::json::exception&) {
    fail_invalid();
  }

  void read(std::size_t position, void* to, std::size_t bytes) {
    input_.seekg(static_cast<std::streamoff>(position));
    if (!input_.read(static_cast<char*>(to), static_cast<std::streamsize>(bytes)))
      fail<ErrorKind::io>("cannot read {}", path_);
  }

 private:
  [[noreturn]] void fail_invalid() const { fail("{} is not a valid safetensors file", path_); }

  const std::string path_;
  std::ifstream input_;
  nlohmann::json header_;
  std::size_t data_start_ = 0, data_bytes_ = 0;
};

}  // namespace

void read_model(const std::filesystem::path& file, const ModelSchema& schema, Vec x, Vec buffers) {
  ModelReader reader(file);
  std::vector<std::pair<std::size_t, Vec>> found;
  for (const ModelSchema::Tensor& tensor : schema.tensors()) {
    if (const auto position = reader.find(tensor))
      found.emplace_back(*position, (tensor.is_buffer ? buffers : x).subspan(tensor.offset, tensor.size));
  }
  for (const auto& [position, values] : found) reader.read(position, values.data(), values.size_bytes());
}

}  // namespace tacit
