#include "data/files.h"

#include <zlib.h>

#include <algorithm>
#include <charconv>
#include <filesystem>
#include <memory>

namespace tacit::data {
namespace {

constexpr std::string_view magic = "\x93NUMPY";

// Returns the value of `key` in the header, a Python dict literal, up to the next comma or the end of a
// tuple.
std::string_view header_value(std::string_view header, std::string_view key, const std::string& file) {
  const std::size_t colon = header.find(':', header.find(key));
  if (colon == std::string_view::npos) fail("{}: the header has no {}", file, key);
  std::string_view rest = header.substr(colon + 1);
  while (rest.starts_with(' ')) rest.remove_prefix(1);
  return rest.substr(0, rest.find(rest.starts_with('(') ? ')' : ','));
}

std::vector<std::size_t> parse_shape(std::string_view tuple, const std::string& file) {
  std::vector<std::size_t> shape;
  const char* at = tuple.data();
  const char* const end = at + tuple.size();
  while (at != end) {
    if (*at == '(' || *at == ',' || *at == ' ') {
      ++at;
      continue;
    }
    std::size_t length = 0;
    const auto [stop, error] = std::from_chars(at, end, length);
    if (error != std::errc()) fail("{}: cannot parse the shape", file);
    shape.push_back(length);
    at = stop;
  }
  return shape;
}

struct Type {
  std::string_view name;
  std::size_t width;
  bool is_signed;
};
constexpr Type types[] = {{"'|u1'", 1, false}, {"'|i1'", 1, true}, {"'<u2'", 2, false}, {"'<i2'", 2, true},
                          {"'<u4'", 4, false}, {"'<i4'", 4, true}, {"'<i8'", 8, true}};

// Removes the header from `bytes` and returns its dict literal.
std::string_view consume_header(std::string_view& bytes, const std::string& file) {
  if (!bytes.starts_with(magic) || bytes.size() < 10) fail("{} is not a NumPy file", file);
  const std::size_t width = bytes[6] == 1 ? 2 : 4, begin = 8 + width;
  if (bytes.size() < begin) fail("{} has a truncated header", file);
  const auto length = static_cast<std::size_t>(IntArrayView{{}, width, false, bytes.substr(8)}[0]);
  if (bytes.size() - begin < length) fail("{} has a truncated header", file);
  const std::string_view header = bytes.substr(begin, length);
  bytes.remove_prefix(begin + length);
  return header;
}

// Returns the size in bytes implied by the shape, saturating at `limit` + 1 to avoid overflow.
std::size_t expected_bytes(const IntArrayView& array, std::size_t limit) {
  std::size_t size = array.width;
  for (const std::size_t length : array.shape) {
    size = length > 0 && size > limit / length ? limit + 1 : size * length;
  }
  return size;
}

}  // namespace

std::string read_file(const std::string& path, std::string_view reader) {
  const std::string compressed = path + ".gz";
  const bool plain = std::filesystem::is_regular_file(path);
  if (!plain && !std::filesystem::is_regular_file(compressed)) {
    fail("{}: neither {} nor {} exists; pass the path of the dataset", reader, path, compressed);
  }
  const std::string& found = plain ? path : compressed;
  const std::unique_ptr<gzFile_s, int (*)(gzFile)> file(gzopen(found.c_str(), "rb"), gzclose);
  if (!file) fail("{}: cannot read {}", reader, found);
  std::string text;
  char block[1 << 16];
  int num_read = 0;
  while ((num_read = gzread(file.get(), block, sizeof block)) > 0)
    text.append(block, static_cast<std::size_t>(num_read));
  int error_code = Z_OK;
  const char* const error_text = gzerror(file.get(), &error_code);
  if (num_read < 0 || error_code != Z_OK)
    fail("{}: {} is corrupt: {}; download it again", reader, found, error_text);
  return text;
}

IntArrayView parse_npy(std::string_view bytes, const std::string& file) {
  const std::string_view header = consume_header(bytes, file);
  if (header_value(header, "'fortran_order'", file) != "False") fail("{} is not in C order", file);
  const std::string_view dtype = header_value(header, "'descr'", file);
  const Type* const type = std::ranges::find(types, dtype, &Type::name);
  if (type == std::end(types))
    fail("{} has dtype {}; only integers of up to 8 bytes are supported (uint8, int64, ...)", file, dtype);
  IntArrayView result{parse_shape(header_value(header, "'shape'", file), file), type->width, type->is_signed,
                      bytes};
  if (expected_bytes(result, bytes.size()) != bytes.size()) {
    fail("{} has {} bytes of data, which does not match its shape; it is truncated or corrupt", file,
         bytes.size());
  }
  return result;
}

std::int64_t IntArrayView::operator[](std::size_t i) const {
  std::uint64_t value = 0;
  for (std::size_t k = 0; k < width; ++k) {
    value |= static_cast<std::uint64_t>(static_cast<unsigned char>(data[i * width + k])) << (8 * k);
  }
  const std::size_t unused = 64 - 8 * width;  // bits to sign-extend into
  if (is_signed) return static_cast<std::int64_t>(value << unused) >> unused;
  return static_cast<std::int64_t>(value);
}

IntArrayView parse_idx(std::string_view bytes, const std::string& file) {
  constexpr char unsigned_bytes = 8;
  if (bytes.size() < 4 || bytes[0] != 0 || bytes[1] != 0) fail("{} is not an IDX file", file);
  if (bytes[2] != unsigned_bytes) {
    fail("{} has element type {:#04x}; only unsigned bytes (0x08) are supported", file,
         static_cast<unsigned char>(bytes[2]));
  }
  const std::size_t dimensions = static_cast<unsigned char>(bytes[3]), header = 4 + 4 * dimensions;
  if (dimensions == 0 || bytes.size() < header) fail("{} has a truncated header", file);
  IntArrayView result{{}, 1, false, bytes.substr(header)};
  for (std::size_t at = 4; at < header; at += 4) {
    std::size_t length = 0;
    for (const char digit : bytes.substr(at, 4)) length = length << 8 | static_cast<unsigned char>(digit);
    result.shape.push_back(length);
  }
  if (const std::size_t size = expected_bytes(result, bytes.size()); size != result.data.size()) {
    fail("{} should contain {} bytes of data but has {}; it is truncated or corrupt", file,
         size > bytes.size() ? "more" : std::to_string(size), result.data.size());
  }
  return result;
}

}  // namespace tacit::data
