#include "session/state_tensors.h"

#include <algorithm>
#include <sstream>

#include "base/error.h"
#include "kernels/crc32c.h"

namespace tacit {
namespace {

constexpr const char* metadata_name = "metadata";

std::int64_t checksum_of(const StateVector& values) {
  std::uint32_t sum = 0;
  values.for_each_piece([&](std::size_t first, Vec piece) {
    values.transfer(first, piece);
    sum = crc32c(std::as_bytes(piece), sum);
  });
  return sum;
}

// Returns a vector whose `transfer` reads the tensor.
StateVector source_of(const Ops& ops, const StateTensor& tensor) {
  const Buffer buffer{static_cast<float*>(tensor.data), tensor.bytes / sizeof(float)};
  const Ops& reader = tensor.on_device ? ops : host_ops();
  return {buffer.size, [&reader, buffer](std::size_t first, Vec piece) {
            reader.read(buffer.slice(first, piece.size()), piece);
          }};
}

class TensorWriter final : public PrefixedArchive {
 public:
  TensorWriter(Archive& metadata, const Ops& ops, bool copies, ExportedState& result)
      : PrefixedArchive(metadata, ""), ops_(ops), copies_(copies), result_(result) {}

  void vector(std::string_view name, const StateVector& values) override {
    if (values.is_small) return PrefixedArchive::vector(name, values);
    StateTensor tensor{std::string(name), values.data, values.size * sizeof(float), false};
    if (copies_ || values.data == nullptr) {
      tensor.data = result_.memory.emplace_back(host_ops().allocate(tensor.bytes)).get();
      values.transfer(0, {static_cast<float*>(tensor.data), values.size});
    } else {
      tensor.on_device = ops_.host({values.data, values.size}).empty();
    }
    std::int64_t sum = checksum_of(source_of(ops_, tensor));
    scalar("crc32c." + tensor.name, sum);
    result_.tensors.push_back(std::move(tensor));
  }

 private:
  const Ops& ops_;
  const bool copies_;
  ExportedState& result_;
};

const StateTensor* find_tensor(std::span<const StateTensor> tensors, std::string_view name) {
  const auto found = std::ranges::find(tensors, name, &StateTensor::name);
  return found == tensors.end() ? nullptr : &*found;
}

class TensorReader final : public PrefixedArchive {
 public:
  TensorReader(Archive& metadata, const Ops& ops, std::span<const StateTensor> tensors)
      : PrefixedArchive(metadata, ""), ops_(ops) {
    std::vector<std::byte> names;
    bytes("tensors", names);
    std::istringstream lines(std::string(reinterpret_cast<const char*>(names.data()), names.size()));
    for (std::string name; std::getline(lines, name);) {
      const StateTensor* const tensor = find_tensor(tensors, name);
      if (tensor == nullptr) fail<ErrorKind::io>("the saved state has no tensor '{}'", name);
      std::int64_t sum = 0;
      scalar("crc32c." + name, sum);
      if (sum != checksum_of(source_of(ops, *tensor))) {
        fail<ErrorKind::io>(
            "the tensor '{}' of the saved state is corrupt, or training continued before it was written",
            name);
      }
      tensors_.push_back(*tensor);
    }
  }

  bool contains(std::string_view name, std::size_t count) const override {
    const StateTensor* const tensor = find_tensor(tensors_, name);
    return tensor == nullptr ? PrefixedArchive::contains(name, count)
                             : tensor->bytes == count * sizeof(float);
  }
  void vector(std::string_view name, const StateVector& values) override {
    const StateTensor* const tensor = find_tensor(tensors_, name);
    if (tensor == nullptr) return PrefixedArchive::vector(name, values);
    const StateVector source = source_of(ops_, *tensor);
    if (source.size != values.size) {
      fail<ErrorKind::io>("the saved tensor '{}' has {} elements, but this model needs {}", name, source.size,
                          values.size);
    }
    values.for_each_piece([&](std::size_t first, Vec piece) {
      source.transfer(first, piece);
      values.transfer(first, piece);
    });
  }

 private:
  const Ops& ops_;
  std::vector<StateTensor> tensors_;
};

}  // namespace

ExportedState export_state(const Ops& ops, bool copies, const StateVisitor& state) {
  ExportedState result;
  const auto metadata = std::make_shared<std::string>(encode_state([&](Archive& archive) {
    TensorWriter writer(archive, ops, copies, result);
    state(writer);
    std::vector<std::byte> names;
    for (const StateTensor& tensor : result.tensors) {
      for (const char letter : tensor.name + '\n') names.push_back(static_cast<std::byte>(letter));
    }
    archive.bytes("tensors", names);
  }));
  result.tensors.push_back({metadata_name, metadata->data(), metadata->size(), false});
  result.memory.push_back(metadata);
  return result;
}

void import_state(const Ops& ops, std::span<const StateTensor> tensors, const StateVisitor& state) {
  const StateTensor* const metadata = find_tensor(tensors, metadata_name);
  if (metadata == nullptr || metadata->on_device)
    fail<ErrorKind::io>("the saved state has no tensor '{}' in host memory", metadata_name);
  decode_state({static_cast<const char*>(metadata->data), metadata->bytes}, [&](Archive& archive) {
    TensorReader reader(archive, ops, tensors);
    state(reader);
  });
}

}  // namespace tacit
