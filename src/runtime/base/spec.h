// Spec strings select and configure a component: topk(density=0.01), warmup(steps=1000, then=every(16)).
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

namespace tacit {

struct ParsedSpec;
struct Value;
using List = std::vector<Value>;

// A name with arguments. A bare word is a spec without arguments.
struct ParsedSpec {
  std::string name;
  std::vector<struct Argument> args;
};

struct Value : std::variant<bool, std::int64_t, double, std::string, List, ParsedSpec> {
  using variant::variant;
};

struct Argument {
  std::string name;  // empty for a positional argument
  Value value;
};

// Parses a spec string. Throws RuntimeError with the position of the first invalid character.
ParsedSpec parse_spec(std::string_view text);

// Formats a spec such that parse_spec(print(s)) == s.
std::string print(const ParsedSpec& spec);
std::string print(const Value& value);

bool operator==(const ParsedSpec& a, const ParsedSpec& b);

}  // namespace tacit
