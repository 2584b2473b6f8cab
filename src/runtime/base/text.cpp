#include "base/text.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cctype>

#include "base/error.h"

namespace tacit {

std::string_view take_line(std::string_view& text) {
  const std::string_view line = text.substr(0, text.find('\n'));
  text.remove_prefix(std::min(line.size() + 1, text.size()));
  return line;
}

std::string_view take_word(std::string_view& line) {
  constexpr std::string_view whitespace = " \t\r\f\v";
  line.remove_prefix(std::min(line.find_first_not_of(whitespace), line.size()));
  const std::string_view word = line.substr(0, line.find_first_of(whitespace));
  line.remove_prefix(word.size());
  return word;
}

std::string shell_quote(const std::string& word) {
  const auto is_safe = [](unsigned char c) {
    return std::isalnum(c) != 0 ||
           std::string_view("/._-+=:,@%").find(static_cast<char>(c)) != std::string_view::npos;
  };
  if (!word.empty() && std::all_of(word.begin(), word.end(), is_safe)) return word;
  std::string result = "'";
  for (const char c : word) result += c == '\'' ? std::string("'\\''") : std::string(1, c);
  return result + "'";
}

std::string shell_words(std::vector<std::string> words) {
  for (std::string& word : words) word = shell_quote(word);
  return fmt::format("{}", fmt::join(words, " "));
}

HostPort parse_host_port(const std::string& context, const std::string& text, int min_port) {
  const std::size_t colon = text.rfind(':');
  const bool has_port =
      colon != std::string::npos && (text.find(':') == colon || (colon > 0 && text[colon - 1] == ']'));
  HostPort result{has_port ? text.substr(0, colon) : text, {}};
  if (result.host.starts_with("[") && result.host.ends_with("]")) {
    result.host = result.host.substr(1, result.host.size() - 2);
  }
  if (result.host.empty()) fail("{}: the host is missing in '{}'; write HOST:29500", context, text);
  if (!has_port) return result;
  const std::string port = text.substr(colon + 1);
  result.port = parse_number<int>(port);
  if (!result.port || *result.port < min_port || *result.port > 65535) {
    fail("{}: the port must be from {} to 65535, got '{}'; write HOST:29500", context, min_port, port);
  }
  return result;
}

}  // namespace tacit
