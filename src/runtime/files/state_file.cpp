#include "files/state_file.h"

#include <algorithm>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>
#include <string>

#include "base/bytes.h"
#include "base/error.h"
#include "kernels/crc32c.h"

namespace tacit {
namespace {

// A state file starts with a line that holds this prefix and the format version.
constexpr std::string_view magic = "tacit checkpoint ";
constexpr std::string_view format_version = "17";
constexpr std::size_t max_header_bytes = magic.size() + 8;

// The last entry has kind `end` and holds the number of preceding entries.
enum class Kind : char { real = 'd', integer = 'i', buffer = 'f', end = '.' };

std::size_t element_size(Kind kind) {
  return kind == Kind::buffer ? sizeof(float) : sizeof(double);
}

std::uint32_t checksum(std::string_view bytes, std::uint32_t before = 0) {
  return crc32c(std::as_bytes(std::span(bytes)), before);
}

// Returns the size of the header line. Throws RuntimeError unless it names the current format version.
std::size_t check_header(std::string_view bytes, const std::string& path) {
  const std::size_t end = bytes.find('\n');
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
  explicit Writer(AtomicFile& output) : output_(output) {
    output_.write(fmt::format("{}{}\n", magic, format_version));
  }

  bool loading() const override { return false; }
  void scalar(std::string_view name, double& value) override { entry(Kind::real, name, raw_bytes(value)); }
  void scalar(std::string_view name, std::int64_t& value) override {
    entry(Kind::integer, name, raw_bytes(value));
  }
  void vector(std::string_view name, const StateVector& values) override {
    begin_entry(Kind::buffer, name, values.size);
    values.for_each_piece([&](std::size_t first, Vec piece) {
      values.transfer(first, piece);
      write({reinterpret_cast<const char*>(piece.data()), piece.size_bytes()});
    });
    output_.write(raw_bytes(sum_));
  }
  void finish() { entry(Kind::end, "", raw_bytes(entries_)); }

 private:
  void write(std::string_view bytes) {
    sum_ = checksum(bytes, sum_);
    output_.write(bytes);
  }
  void begin_entry(Kind kind, std::string_view name, std::uint64_t count) {
    ++entries_;
    sum_ = 0;
    write(static_cast<char>(kind) + raw_bytes(static_cast<std::uint32_t>(name.size())) + std::string(name) +
          raw_bytes(count));
  }
  void entry(Kind kind, std::string_view name, const std::string& value) {
    begin_entry(kind, name, 1);
    write(value);
    output_.write(raw_bytes(sum_));
  }

  AtomicFile& output_;
  std::uint64_t entries_ = 0;
  std::uint32_t sum_ = 0;  // of the current entry
};

// Verifies all checksums on construction, then reads entries by name. It never holds more than a piece of
// one.
class StateReader final : public Archive {
 public:
  explicit StateReader(const std::filesystem::path& file)
      : input_(file, std::ios::binary), name_(file.string()) {
    const std::streamoff size = input_.seekg(0, std::ios::end).tellg();
    std::string header(static_cast<std::size_t>(std::clamp<std::streamoff>(size, 0, max_header_bytes)), '\0');
    if (!input_.seekg(0).read(header.data(), std::ssize(header)))
      fail<ErrorKind::io>("cannot read {}", name_);
    const std::size_t header_bytes = check_header(header, name_);
    input_.seekg(static_cast<std::streamoff>(header_bytes));
    remaining_ = static_cast<std::size_t>(size) - header_bytes;
    for (std::uint64_t index = 0; verify_entry(index);) ++index;
  }

  bool loading() const override { return true; }
  bool contains(std::string_view name, std::size_t count) const override {
    const auto found = entries_.find(name);
    return found != entries_.end() && found->second.count == count;
  }
  void scalar(std::string_view name, double& value) override {
    seek(Kind::real, name, 1);
    read(&value, sizeof value);
  }
  void scalar(std::string_view name, std::int64_t& value) override {
    seek(Kind::integer, name, 1);
    read(&value, sizeof value);
  }
  void vector(std::string_view name, const StateVector& values) override {
    seek(Kind::buffer, name, values.size);
    values.for_each_piece([&](std::size_t first, Vec piece) {
      read(piece.data(), piece.size_bytes());
      values.transfer(first, piece);
    });
  }

 private:
  struct StoredArray {
    Kind kind;
    std::uint64_t count;
    std::streamoff position;
  };

  [[noreturn]] void fail_corrupt() const { fail<ErrorKind::io>("{} is truncated or corrupt", name_); }

  void read(void* to, std::size_t size) {
    if (!input_.read(static_cast<char*>(to), static_cast<std::streamsize>(size))) fail_corrupt();
  }
  // Reads the next bytes during verification. The result is valid until the next call.
  std::string_view take(std::size_t size) {
    if (size > remaining_) fail_corrupt();
    remaining_ -= size;
    taken_.resize(size);
    read(taken_.data(), size);
    sum_ = checksum(taken_, sum_);
    return taken_;
  }
  template <class T>
  T take() {
    return load_value<T>(std::as_bytes(std::span(take(sizeof(T)))), 0);
  }

  // Returns false after the last entry.
  bool verify_entry(std::uint64_t index) {
    constexpr std::size_t piece_bytes = std::size_t{1} << 20;
    sum_ = 0;
    const Kind kind{take<char>()};
    const std::string name(take(take<std::uint32_t>()));
    const auto count = take<std::uint64_t>();
    if (count > remaining_) fail_corrupt();
    const StoredArray entry{kind, count, input_.tellg()};
    for (std::size_t rest = count * element_size(kind); rest > 0;)
      rest -= take(std::min(rest, piece_bytes)).size();
    const bool is_valid_end = count == 1 && taken_ == raw_bytes(index);
    const std::uint32_t expected = sum_;
    if (take<std::uint32_t>() != expected) fail_corrupt();
    if (kind == Kind::end && (!is_valid_end || remaining_ > 0)) fail_corrupt();
    if (kind != Kind::end) entries_[name] = entry;
    return kind != Kind::end;
  }

  void seek(Kind kind, std::string_view name, std::size_t count) {
    const auto found = entries_.find(name);
    if (found == entries_.end() || found->second.kind != kind) {
      fail(
          "{} has no entry '{}', so it was saved with a different recipe; resume with the recipe recorded in "
          "its run.jsonl",
          name_, name);
    }
    if (found->second.count != count) {
      fail("{}: '{}' has {} elements, but this run expects {}; resume with the same task", name_, name,
           found->second.count, count);
    }
    input_.seekg(found->second.position);
  }

  std::ifstream input_;
  const std::string name_;  // for error messages
  std::map<std::string, StoredArray, std::less<>> entries_;
  std::size_t remaining_ = 0;
  std::string taken_;
  std::uint32_t sum_ = 0;  // of the entry that is being verified
};

}  // namespace

void write_state(const std::filesystem::path& file, const StateVisitor& state) {
  AtomicFile output(file, AtomicFile::Mode::durable);
  Writer writer(output);
  state(writer);
  writer.finish();
  output.commit();
}

void read_state(const std::filesystem::path& file, const StateVisitor& state) {
  StateReader reader(file);
  state(reader);
}

std::vector<ModelSchema::Tensor> ModelSchema::tensors() const {
  std::vector<Tensor> all;
  for (const TensorInfo& info : layout.tensors) {
    std::vector<std::size_t> shape = info.shape;
    if (shape.empty() && info.rows > 1) shape = {info.rows, info.cols};
    if (shape.empty()) shape = {info.cols};
    all.push_back({info.name, shape, info.offset, info.size(), false});
  }
  const std::size_t means = buffers.num_means();
  for (const TensorInfo& info : buffers.statistics.tensors) {
    all.push_back({info.name + ".running_mean", {info.size()}, info.offset, info.size(), true});
    all.push_back({info.name + ".running_var", {info.size()}, means + info.offset, info.size(), true});
  }
  return all;
}

ModelWriter::ModelWriter(const std::filesystem::path& file, const ModelSchema& schema) : schema_(schema) {
  nlohmann::ordered_json header = {
      {"__metadata__", {{"format", "pt"}, {"producer", "tacit " TACIT_VERSION}}}};
  std::size_t offset = 0;
  for (const ModelSchema::Tensor& tensor : schema.tensors()) {
    const std::size_t end = offset + tensor.size * sizeof(float);
    header[tensor.name] = {{"dtype", "F32"}, {"shape", tensor.shape}, {"data_offsets", {offset, end}}};
    offset = end;
  }
  std::string head = header.dump();
  head.resize((head.size() + 7) / 8 * 8, ' ');
  try {
    file_.emplace(file, AtomicFile::Mode::durable);
    file_->write(raw_bytes<std::uint64_t>(head.size()) + head);
  } catch (const WriteError&) {
    error_ = std::current_exception();
  }
}

void ModelWriter::append(ConstVec values) {
  try {
    if (!error_) file_->write({reinterpret_cast<const char*>(values.data()), values.size_bytes()});
  } catch (const WriteError&) {
    error_ = std::current_exception();
  }
}

void ModelWriter::commit(ConstVec buffers) {
  for (const ModelSchema::Tensor& tensor : schema_.tensors()) {
    if (tensor.is_buffer) append(buffers.subspan(tensor.offset, tensor.size));
  }
  if (error_) std::rethrow_exception(error_);
  file_->commit();
}

}  // namespace tacit
