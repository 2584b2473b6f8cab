#include "session/state_file.h"

#include <algorithm>
#include <bit>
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
static_assert(std::endian::native == std::endian::little, "the file format requires a little-endian host");

// The last entry has kind `end` and holds the number of preceding entries.
enum class Kind : char { real = 'd', integer = 'i', buffer = 'f', end = '.' };

std::size_t element_size(Kind kind) {
  return kind == Kind::buffer ? sizeof(float) : sizeof(double);
}

template <class T>
void append(std::string& out, const T& value) {
  out.append(reinterpret_cast<const char*>(&value), sizeof(T));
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
  using Archive::scalar;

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
    std::string head(1, static_cast<char>(kind));
    append(head, static_cast<std::uint32_t>(name.size()));
    head += name;
    append(head, static_cast<std::uint64_t>(count));
    const std::string_view body(static_cast<const char*>(data), count * element_size(kind));
    std::string sum;
    append(sum, checksum(body, checksum(head)));
    file_.write(head);
    if (!body.empty()) file_.write(body);
    file_.write(sum);
    ++entries_;
  }

  AtomicFile file_;
  std::uint64_t entries_ = 0;
};

// Verifies all checksums on construction, then looks up entries by name.
class Reader final : public Archive {
 public:
  using Archive::scalar;

  explicit Reader(const std::filesystem::path& file) : path_(file.string()), bytes_(read_file(file)) {
    std::string_view rest = bytes_;
    rest.remove_prefix(check_header(rest, path_));
    for (std::uint64_t count = 0; index_next_entry(rest, count); ++count) {
    }
    if (!rest.empty()) fail_corrupt();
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

  // Indexes the next entry. Returns false at the end marker.
  bool index_next_entry(std::string_view& rest, std::uint64_t count_before) {
    const std::string_view begin = rest;
    const Kind kind{take<char>(rest)};
    const std::string_view name = take(rest, take<std::uint32_t>(rest));
    const auto count = take<std::uint64_t>(rest);
    if (count > rest.size()) fail_corrupt();
    const std::string_view body = take(rest, count * element_size(kind));
    const std::string_view all = begin.substr(0, begin.size() - rest.size());
    if (take<std::uint32_t>(rest) != checksum(all)) fail_corrupt();
    if (kind != Kind::end) {
      entries_[std::string(name)] = {kind, count, body.data()};
      return true;
    }
    std::uint64_t written = 0;
    if (count == 1) std::memcpy(&written, body.data(), sizeof written);
    if (written != count_before) fail_corrupt();
    return false;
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
    if (count > 0)
      std::memcpy(out, found->second.data, count * element_size(kind));  // an empty buffer may be null
  }

  std::string path_, bytes_;
  std::map<std::string, Entry, std::less<>> entries_;
};

// A named view of a tensor.
struct Tensor {
  std::string name;
  std::vector<std::size_t> shape;
  Vec values;
  bool required = true;
};

std::vector<Tensor> tensors(const ModelSchema& schema, Vec x, Vec buffers) {
  std::vector<Tensor> all;
  for (const TensorInfo& info : schema.layout.tensors) {
    std::vector<std::size_t> shape = info.shape;
    if (shape.empty() && info.rows > 1) shape = {info.rows, info.cols};
    if (shape.empty()) shape = {info.cols};
    all.push_back({info.name, shape, x.subspan(info.offset, info.size())});
  }
  const std::size_t means = schema.buffers.num_means();
  for (const TensorInfo& info : schema.buffers.statistics.tensors) {
    const auto slice = [&](std::size_t first) { return buffers.subspan(first + info.offset, info.size()); };
    all.push_back({info.name + ".running_mean", {info.size()}, slice(0), false});
    all.push_back({info.name + ".running_var", {info.size()}, slice(means), false});
  }
  return all;
}

Vec writable(ConstVec values) {
  return {const_cast<float*>(values.data()), values.size()};
}

// The parsed header of a safetensors file and a view of its data.
struct Safetensors {
  nlohmann::json header;
  std::string_view data;
};

Safetensors parse_safetensors(std::string_view bytes, const std::string& path) {
  std::uint64_t size = 0;
  if (bytes.size() >= sizeof size) std::memcpy(&size, bytes.data(), sizeof size);
  const std::string_view rest = bytes.substr(std::min(bytes.size(), sizeof size));
  const std::string_view head = rest.substr(0, size <= rest.size() ? size : 0);
  Safetensors found{nlohmann::json::parse(head, nullptr, false), rest.substr(head.size())};
  if (!found.header.is_object()) fail("{} is not a valid safetensors file", path);
  return found;
}

void read(const std::string& path, const Safetensors& source, const Tensor& tensor) {
  if (!source.header.contains(tensor.name)) {
    if (tensor.required) fail("{} has no tensor '{}'; it belongs to a different model", path, tensor.name);
    return;
  }
  const nlohmann::json& entry = source.header[tensor.name];
  const auto offsets = entry.at("data_offsets").get<std::vector<std::size_t>>();
  if (entry.at("dtype") != "F32") fail("{}: '{}' must be float32 (F32)", path, tensor.name);
  const std::size_t bytes = tensor.values.size() * sizeof(float);
  if (offsets.size() != 2 || offsets[0] > offsets[1] || offsets[1] > source.data.size())
    fail("{} is truncated", path);
  if (offsets[1] - offsets[0] != bytes) {
    fail("{}: '{}' has {} elements, but this model expects {}", path, tensor.name,
         (offsets[1] - offsets[0]) / sizeof(float), tensor.values.size());
  }
  if (bytes > 0) std::memcpy(tensor.values.data(), &source.data[offsets[0]], bytes);
}

}  // namespace

void write_state(const std::filesystem::path& file, const StateVisitor& state) {
  Writer writer(file);
  state(writer);
  writer.finish();
}

void check_state_version(const std::filesystem::path& file) {
  check_header(read_file(file), file.string());
}

void read_state(const std::filesystem::path& file, const StateVisitor& state) {
  Reader reader(file);
  state(reader);
}

void write_model(const std::filesystem::path& file, const ModelSchema& schema, ConstVec x, ConstVec buffers) {
  const std::vector<Tensor> all = tensors(schema, writable(x), writable(buffers));
  nlohmann::ordered_json header = {
      {"__metadata__", {{"format", "pt"}, {"producer", "tacit " TACIT_VERSION}}}};
  std::size_t offset = 0;
  for (const Tensor& tensor : all) {
    const std::size_t end = offset + tensor.values.size() * sizeof(float);
    header[tensor.name] = {{"dtype", "F32"}, {"shape", tensor.shape}, {"data_offsets", {offset, end}}};
    offset = end;
  }
  std::string head = header.dump();
  head.resize((head.size() + 7) / 8 * 8, ' ');
  const std::uint64_t size = head.size();
  AtomicFile output(file, AtomicFile::Mode::durable);
  output.write({reinterpret_cast<const char*>(&size), sizeof size});
  output.write(head);
  for (const Tensor& tensor : all) {
    output.write({reinterpret_cast<const char*>(tensor.values.data()), tensor.values.size() * sizeof(float)});
  }
  output.commit();
}

void read_model(const std::filesystem::path& file, const ModelSchema& schema, Vec x, Vec buffers) {
  const std::string bytes = read_file(file);
  const Safetensors source = parse_safetensors(bytes, file.string());
  try {
    for (const Tensor& tensor : tensors(schema, x, buffers)) read(file.string(), source, tensor);
  } catch (const nlohmann::json::exception&) {
    fail("{} is not a valid safetensors file", file.string());
  }
}

}  // namespace tacit
