#include "session/state_file.h"

#include <algorithm>
#include <cstring>
#include <map>
#include <nlohmann/json.hpp>
#include <string>

#include "base/error.h"
#include "kernels/crc32c.h"
#include "session/atomic_file.h"

namespace tacit {
namespace {

// A state file starts with a line that holds this prefix and the format version.
constexpr std::string_view magic = "tacit checkpoint ";
constexpr std::string_view format_version = "6";

// The last entry has kind `end` and holds the number of preceding entries.
enum class Kind : char { real = 'd', integer = 'i', buffer = 'f', end = '.' };

std::size_t element_size(Kind kind) {
  return kind == Kind::buffer ? sizeof(float) : sizeof(double);
}

std::uint32_t checksum(std::string_view bytes, std::uint32_t before = 0) {
  return crc32c(std::as_bytes(std::span(bytes)), before);
}

// Returns the size of the header line. Throws Error unless it names the current format version.
std::size_t check_header(std::string_view bytes, const std::string& path) {
  const std::size_t end = bytes.substr(0, magic.size() + 8).find('\n');
  if (!bytes.starts_with(magic) || end == std::string_view::npos)
    fail<ErrorKind::io>("{} is not a tacit checkpoint", path);
  const std::string_view version = bytes.substr(magic.size(), end - magic.size());
  if (version != format_version) {
    fail<ErrorKind::io>(
        "{} has checkpoint format version {}, but this version of tacit reads version {}; start a new run "
        "from the checkpoint's model.safetensors with --init",
        path, version, format_version);
  }
  return end + 1;
}

class Writer final : public Archive {
 public:
  explicit Writer(const std::filesystem::path& file) : file_(file, AtomicFile::Mode::durable) {
    file_.write(fmt::format("{}{}\n", magic, format_version));
  }

  bool loading() const override { return false; }
  void scalar(std::string_view name, double& value) override { entry(Kind::real, name, &value, 1); }
  void scalar(std::string_view name, std::int64_t& value) override { entry(Kind::integer, name, &value, 1); }
  void buffer(std::string_view name, std::span<float> values) override {
    entry(Kind::buffer, name, values.data(), values.size());
  }

  void finish() {
    entry(Kind::end, "", &entries_, 1);
    file_.commit();
  }

 private:
  // Writes `data` to the file without copying it.
  void entry(Kind kind, std::string_view name, const void* data, std::size_t count) {
    std::string head = static_cast<char>(kind) + raw_bytes(static_cast<std::uint32_t>(name.size()));
    head += name;
    head += raw_bytes<std::uint64_t>(count);
    const std::string_view body(static_cast<const char*>(data), count * element_size(kind));
    file_.write(head);
    file_.write(body);
    file_.write(raw_bytes(checksum(body, checksum(head))));
    ++entries_;
  }

  AtomicFile file_;
  std::uint64_t entries_ = 0;
};

// Verifies all checksums on construction, then looks up entries by name.
class Reader final : public Archive {
 public:
  explicit Reader(const std::filesystem::path& file) : path_(file.string()), bytes_(read_file(file)) {
    std::string_view rest = std::string_view(bytes_).substr(check_header(bytes_, path_));
    for (std::uint64_t index = 0;; ++index) {
      const std::string_view start = rest;
      const Kind kind{take<char>(rest)};
      const std::string_view name = take(rest, take<std::uint32_t>(rest));
      const auto count = take<std::uint64_t>(rest);
      if (count > rest.size()) fail_corrupt();
      const std::string_view body = take(rest, count * element_size(kind));
      const std::uint32_t expected = checksum(start.substr(0, start.size() - rest.size()));
      if (take<std::uint32_t>(rest) != expected) fail_corrupt();
      if (kind == Kind::end) {
        if (body != raw_bytes(index) || !rest.empty()) fail_corrupt();
        return;
      }
      entries_[name] = {kind, count, body.data()};
    }
  }

  bool loading() const override { return true; }
  bool contains(std::string_view name, std::size_t count) const override {
    const auto found = entries_.find(name);
    return found != entries_.end() && found->second.count == count;
  }
  void scalar(std::string_view name, double& value) override { copy(Kind::real, name, &value, 1); }
  void scalar(std::string_view name, std::int64_t& value) override { copy(Kind::integer, name, &value, 1); }
  void buffer(std::string_view name, std::span<float> values) override {
    copy(Kind::buffer, name, values.data(), values.size());
  }

 private:
  struct Entry {
    Kind kind;
    std::uint64_t count;
    const char* data;
  };

  [[noreturn]] void fail_corrupt() const { fail<ErrorKind::io>("{} is truncated or corrupt", path_); }

  std::string_view take(std::string_view& rest, std::size_t size) const {
    if (rest.size() < size) fail_corrupt();
    const std::string_view taken = rest.substr(0, size);
    rest.remove_prefix(size);
    return taken;
  }
  template <class T>
  T take(std::string_view& rest) const {
    T value{};
    std::memcpy(&value, take(rest, sizeof(T)).data(), sizeof(T));
    return value;
  }

  void copy(Kind kind, std::string_view name, void* out, std::size_t count) const {
    const auto found = entries_.find(name);
    if (found == entries_.end() || found->second.kind != kind) {
      fail(
          "{} has no entry '{}', so it was saved with a different recipe; resume with the recipe recorded in "
          "its run.jsonl",
          path_, name);
    }
    if (found->second.count != count) {
      fail("{}: '{}' has {} elements, but this run expects {}; resume with the same task", path_, name,
           found->second.count, count);
    }
    std::copy_n(found->second.data, count * element_size(kind), static_cast<char*>(out));
  }

  std::string path_, bytes_;
  std::map<std::string_view, Entry> entries_;  // points into `bytes_`
};

// A tensor in a safetensors file, and its position in the parameters or the model buffers.
struct Tensor {
  std::string name;
  std::vector<std::size_t> shape;
  std::size_t offset, size;
  bool is_buffer;
};

std::vector<Tensor> tensors(const ModelSchema& schema) {
  std::vector<Tensor> all;
  for (const TensorInfo& info : schema.layout.tensors) {
    std::vector<std::size_t> shape = info.shape;
    if (shape.empty() && info.rows > 1) shape = {info.rows, info.cols};
    if (shape.empty()) shape = {info.cols};
    all.push_back({info.name, shape, info.offset, info.size(), false});
  }
  const std::size_t means = schema.buffers.num_means();
  for (const TensorInfo& info : schema.buffers.statistics.tensors) {
    all.push_back({info.name + ".running_mean", {info.size()}, info.offset, info.size(), true});
    all.push_back({info.name + ".running_var", {info.size()}, means + info.offset, info.size(), true});
  }
  return all;
}

// Copies the tensor that the header's `entry` describes from `data` to `values`.
void read_tensor(const std::string& path, const std::string& name, const nlohmann::json& entry,
                 std::string_view data, Vec values) {
  const auto offsets = entry.at("data_offsets").get<std::vector<std::size_t>>();
  if (entry.at("dtype") != "F32") fail("{}: '{}' must be float32 (F32)", path, name);
  if (offsets.size() != 2 || offsets[0] > offsets[1] || offsets[1] > data.size())
    fail("{} is truncated", path);
  const std::size_t bytes = offsets[1] - offsets[0];
  if (bytes != values.size_bytes())
    fail("{}: '{}' has {} elements, but this model expects {}", path, name, bytes / sizeof(float),
         values.size());
  if (bytes > 0) std::memcpy(values.data(), &data[offsets[0]], bytes);
}

}  // namespace

void write_state(const std::filesystem::path& file, const StateVisitor& state) {
  Writer writer(file);
  state(writer);
  writer.finish();
}

void read_state(const std::filesystem::path& file, const StateVisitor& state) {
  Reader reader(file);
  state(reader);
}

void write_model(const std::filesystem::path& file, const ModelSchema& schema, ConstVec x, ConstVec buffers) {
  const std::vector<Tensor> all = tensors(schema);
  nlohmann::ordered_json header = {
      {"__metadata__", {{"format", "pt"}, {"producer", "tacit " TACIT_VERSION}}}};
  std::size_t offset = 0;
  for (const Tensor& tensor : all) {
    const std::size_t end = offset + tensor.size * sizeof(float);
    header[tensor.name] = {{"dtype", "F32"}, {"shape", tensor.shape}, {"data_offsets", {offset, end}}};
    offset = end;
  }
  std::string head = header.dump();
  head.resize((head.size() + 7) / 8 * 8, ' ');
  AtomicFile output(file, AtomicFile::Mode::durable);
  output.write(raw_bytes<std::uint64_t>(head.size()) + head);
  for (const Tensor& tensor : all) {
    const ConstVec values = (tensor.is_buffer ? buffers : x).subspan(tensor.offset, tensor.size);
    output.write({reinterpret_cast<const char*>(values.data()), values.size_bytes()});
  }
  output.commit();
}

void read_model(const std::filesystem::path& file, const ModelSchema& schema, Vec x, Vec buffers) {
  const std::string path = file.string(), bytes = read_file(file);
  std::uint64_t header_size = 0;
  if (bytes.size() >= sizeof header_size) std::memcpy(&header_size, bytes.data(), sizeof header_size);
  const std::string_view rest = std::string_view(bytes).substr(std::min(bytes.size(), sizeof header_size));
  const auto header = nlohmann::json::parse(rest.substr(0, header_size), nullptr, false);
  if (header_size > rest.size() || !header.is_object()) fail("{} is not a valid safetensors file", path);
  try {
    for (const Tensor& tensor : tensors(schema)) {
      if (header.contains(tensor.name)) {
        read_tensor(path, tensor.name, header[tensor.name], rest.substr(header_size),
                    (tensor.is_buffer ? buffers : x).subspan(tensor.offset, tensor.size));
      } else if (!tensor.is_buffer) {
        fail("{} has no tensor '{}'; it belongs to a different model", path, tensor.name);
      }
    }
  } catch (const nlohmann::json::exception&) {
    fail("{} is not a valid safetensors file", path);
  }
}

}  // namespace tacit
