// Works around undefined behavior in toml++ 3.3 on some non-ASCII characters where it expects whitespace.
#pragma once

#include <string>
#include <string_view>

namespace tacit {

// Maps each non-ASCII byte b to the private-use character U+E000 + b, which toml++ handles correctly.
std::string escape_utf8(std::string_view text);
// Reverses escape_utf8().
std::string unescape_utf8(std::string_view escaped);

bool is_utf8(std::string_view text);

}  // namespace tacit
