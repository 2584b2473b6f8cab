// String parsing, quoting and hashing.
#pragma once

#include <charconv>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace tacit {

// Parses the entire text as a number. Accepts "1e-3" but neither "1 m" nor "+1".
template <class T>
std::optional<T> parse_number(std::string_view text) {
  T value{};
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  return error == std::errc() && end == text.data() + text.size() ? std::optional(value) : std::nullopt;
}

// Removes the first line from `text` and returns it without the newline.
std::string_view take_line(std::string_view& text);
// Removes leading whitespace and the first word from `line`. Returns the word, which may be empty.
std::string_view take_word(std::string_view& line);

// Quotes a word for a POSIX shell if necessary.
std::string shell_quote(const std::string& word);
// Joins words into a command line for such a shell.
std::string shell_words(std::vector<std::string> words);

struct HostPort {
  std::string host;
  std::optional<int> port;
};
// Parses HOST, HOST:PORT or [ADDRESS]:PORT. An IPv6 address without a port needs no brackets. Throws
// RuntimeError, prefixed with `context`, if the port is invalid.
HostPort parse_host_port(const std::string& context, const std::string& text, int min_port = 1);

// Returns the 64-bit FNV-1a hash. Not cryptographically secure.
constexpr std::uint64_t fnv1a(std::string_view bytes) {
  std::uint64_t hash = 0xcbf29ce484222325ULL;
  for (const char c : bytes) hash = (hash ^ static_cast<unsigned char>(c)) * 0x100000001b3ULL;
  return hash;
}

}  // namespace tacit
