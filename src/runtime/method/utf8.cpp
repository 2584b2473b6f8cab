#include "method/utf8.h"

#include <nlohmann/json.hpp>

namespace tacit {

std::string escape_utf8(std::string_view text) {
  std::string result;
  result.reserve(text.size());
  for (const char c : text) {
    const unsigned byte = static_cast<unsigned char>(c);
    if (byte < 0x80) {
      result += c;
    } else {
      result += {'\xEE', static_cast<char>(0x80U | byte >> 6), static_cast<char>(0x80U | (byte & 0x3FU))};
    }
  }
  return result;
}

std::string unescape_utf8(std::string_view escaped) {
  std::string result;
  result.reserve(escaped.size());
  for (std::size_t at = 0; at < escaped.size(); ++at) {
    const std::string_view next = escaped.substr(at, 3);
    if (next.size() == 3 && next[0] == '\xEE' && (next[1] == '\x82' || next[1] == '\x83') &&
        (static_cast<unsigned char>(next[2]) & 0xC0) == 0x80) {
      const unsigned high = static_cast<unsigned char>(next[1]) & 0x3U;
      result += static_cast<char>(high << 6 | (static_cast<unsigned char>(next[2]) & 0x3FU));
      at += 2;
    } else {
      result += escaped[at];
    }
  }
  return result;
}

bool is_utf8(std::string_view text) {
  try {
    return !nlohmann::json(text).dump().empty();  // throws on invalid UTF-8
  } catch (const nlohmann::json::type_error&) {
    return false;
  }
}

}  // namespace tacit
