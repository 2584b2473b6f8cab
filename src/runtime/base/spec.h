// Spec strings select and configure a component: topk(density=0.01), warmup(steps=1000, then=every(16)).
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

namespace tacit {

struct Spec;
struct Value;
using List = std::vector<Value>;

// A name with arguments. A bare word is a spec without arguments.
struct Spec {
  std::string name;
  std::vector<struct Argument> args;
};

struct Value : std::variant<bool, std::int64_t, double, std::string, List, Spec> {
  using variant::variant;
};

struct Argument {
  std::string name;  // empty for a positional argument
  Value value;
};

// Parses a spec string. Throws Error with the position of the first invalid character.
Spec parse_spec(std::string_view text);

// Formats a spec such that parse_spec(print(s)) == s.
std::string print(const Spec& spec);
std::string print(const Value& value);

bool operator==(const Spec& a, const Spec& b);

}  // namespace tacit
