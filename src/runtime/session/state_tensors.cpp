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

using Pieces = std::span<const StateTensor>;

// Returns a vector whose `transfer` reads the concatenation of the tensors.
StateVector source_of(const Ops& ops, Pieces pieces) {
  std::size_t size = 0;
  for (const StateTensor& piece : pieces) size += piece.bytes / sizeof(float);
  const auto transfer = [&ops, pieces](std::size_t first, Vec values) {
    for (const StateTensor& piece : pieces) {
      const Buffer buffer{static_cast<float*>(piece.data), piece.bytes / sizeof(float)};
      const std::size_t skipped = std::min(first, buffer.size),
                        count = std::min(buffer.size - skipped, values.size());
      if (count > 0)
        (piece.on_device ? ops : host_ops()).read(buffer.slice(skipped, count), values.first(count));
      first -= skipped;
      values = values.subspan(count);
    }
  };
  return {size, transfer};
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
    std::int64_t sum = checksum_of(source_of(ops_, {&tensor, 1}));
    scalar("crc32c." + tensor.name, sum);
    result_.tensors.push_back(std::move(tensor));
  }

 private:
  const Ops& ops_;
  const bool copies_;
  ExportedState& result_;
};

// Returns the consecutive tensors with this name.
Pieces find_pieces(Pieces tensors, std::string_view name) {
  const auto first = std::ranges::find(tensors, name, &StateTensor::name);
  return {first,
          std::find_if(first, tensors.end(), [&](const StateTensor& tensor) { return tensor.name != name; })};
}

class TensorReader final : public PrefixedArchive {
 public:
  TensorReader(Archive& metadata, const Ops& ops, std::span<const StateTensor> tensors)
      : PrefixedArchive(metadata, ""), ops_(ops) {
    std::vector<std::byte> names;
    bytes("tensors", names);
    std::istringstream lines(std::string(reinterpret_cast<const char*>(names.data()), names.size()));
    for (std::string name; std::getline(lines, name);) {
      const Pieces pieces = find_pieces(tensors, name);
      if (pieces.empty()) fail<ErrorKind::io>("the saved state has no tensor '{}'", name);
      std::int64_t sum = 0;
      scalar("crc32c." + name, sum);
      if (sum != checksum_of(source_of(ops, pieces))) {
        fail<ErrorKind::io>(
            "the tensor '{}' of the saved state is corrupt, or training continued before it was written",
            name);
      }
      tensors_.insert(tensors_.end(), pieces.begin(), pieces.end());
    }
  }

  bool contains(std::string_view name, std::size_t count) const override {
    const Pieces pieces = find_pieces(tensors_, name);
    return pieces.empty() ? PrefixedArchive::contains(name, count) : source_of(ops_, pieces).size == count;
  }
  void vector(std::string_view name, const StateVector& values) override {
    const Pieces pieces = find_pieces(tensors_, name);
    if (pieces.empty()) return PrefixedArchive::vector(name, values);
    const StateVector source = source_of(ops_, pieces);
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
  const Pieces metadata = find_pieces(tensors, metadata_name);
  if (metadata.size() != 1 || metadata[0].on_device)
    fail<ErrorKind::io>("the saved state has no tensor '{}' in host memory", metadata_name);
  decode_state({static_cast<const char*>(metadata[0].data), metadata[0].bytes}, [&](Archive& archive) {
    TensorReader reader(archive, ops, tensors);
    state(reader);
  });
}

}  // namespace tacit
