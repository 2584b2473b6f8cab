#include "base/spec.h"

#include <algorithm>
#include <cmath>
#include <iomanip>
#include <optional>
#include <sstream>

#include "base/error.h"
#include "base/text.h"

namespace tacit {
namespace {

constexpr int max_depth = 16;

bool is_word_start(char c) {
  return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || c == '_' || c == '/' || c == '.' || c == '~';
}
bool is_word_char(char c) {
  return is_word_start(c) || (c >= '0' && c <= '9') || c == '-';
}

// Returns the integer, finite real number or IPv4 address (as a string) that `token` denotes.
std::optional<Value> numeric_value(std::string_view token) {
  const std::string_view number =
      token.starts_with('+') && !token.starts_with("+-") ? token.substr(1) : token;
  if (const auto integer = parse_number<std::int64_t>(number)) return *integer;
  if (const auto real = parse_number<double>(number); real && std::isfinite(*real)) return *real;
  const bool is_ipv4_address =
      token.find_first_not_of("0123456789.") == std::string_view::npos && std::ranges::count(token, '.') == 3;
  if (is_ipv4_address) return std::string(token);
  return std::nullopt;
}

class Parser {
 public:
  explicit Parser(std::string_view text) : text_(text) {}

  ParsedSpec parse() {
    ParsedSpec result = parse_call(0);
    skip_space();
    if (pos_ != text_.size()) fail_expected("end of input");
    return result;
  }

 private:
  [[noreturn]] void fail_expected(const char* expected) const {
    if (pos_ >= text_.size()) fail("'{}': expected {} at the end", text_, expected);
    fail("'{}': expected {} at character {} ('{}')", text_, expected, pos_ + 1, text_[pos_]);
  }

  void skip_space() {
    while (pos_ < text_.size() && (text_[pos_] == ' ' || text_[pos_] == '\t' || text_[pos_] == '\n')) ++pos_;
  }

  bool consume(char c) {
    skip_space();
    if (pos_ >= text_.size() || text_[pos_] != c) return false;
    ++pos_;
    return true;
  }

  std::string parse_word() {
    skip_space();
    const std::size_t begin = pos_;
    if (pos_ >= text_.size() || !is_word_start(text_[pos_])) fail_expected("a name");
    while (pos_ < text_.size() && is_word_char(text_[pos_])) ++pos_;
    return std::string(text_.substr(begin, pos_ - begin));
  }

  ParsedSpec parse_call(int depth) {
    if (depth > max_depth) fail("'{}': nested more than {} levels deep", text_, max_depth);
    ParsedSpec result{parse_word(), {}};
    if (!consume('(')) return result;
    if (consume(')')) return result;
    do {
      result.args.push_back(parse_argument(depth));
    } while (consume(','));
    if (!consume(')')) fail_expected("',' or ')'");
    return result;
  }

  Argument parse_argument(int depth) {
    skip_space();
    const std::size_t begin = pos_;
    if (pos_ < text_.size() && is_word_start(text_[pos_])) {
      std::string name = parse_word();
      if (consume('=')) return {std::move(name), parse_value(depth)};
      pos_ = begin;
    }
    return {"", parse_value(depth)};
  }

  Value parse_value(int depth) {
    skip_space();
    if (pos_ >= text_.size()) fail_expected("a value");
    const char c = text_[pos_];
    if (c == '"') return parse_string();
    if (c == '[') return parse_list(depth);
    if (auto number = parse_numeric_token()) return *number;
    ParsedSpec inner = parse_call(depth + 1);
    if (inner.args.empty() && inner.name == "true") return true;
    if (inner.args.empty() && inner.name == "false") return false;
    return inner;
  }

  Value parse_list(int depth) {
    if (depth > max_depth) fail("'{}': nested more than {} levels deep", text_, max_depth);
    ++pos_;
    List result;
    if (consume(']')) return result;
    do {
      result.push_back(parse_value(depth + 1));
    } while (consume(','));
    if (!consume(']')) fail_expected("',' or ']'");
    return result;
  }

  Value parse_string() {
    std::string result;
    for (++pos_; pos_ < text_.size(); ++pos_) {
      if (text_[pos_] == '"') {
        ++pos_;
        return result;
      }
      if (text_[pos_] == '\\' && pos_ + 1 < text_.size()) ++pos_;
      result += text_[pos_];
    }
    fail_expected("a closing '\"'");
  }

  // Parses a number or an IPv4 address. Returns nullopt and consumes nothing if the next value is neither.
  std::optional<Value> parse_numeric_token() {
    const char c = text_[pos_];
    if (c != '-' && c != '+' && c != '.' && (c < '0' || c > '9')) return std::nullopt;
    std::size_t end = pos_;
    while (end < text_.size() && (is_word_char(text_[end]) || text_[end] == '+')) ++end;
    std::optional<Value> value = numeric_value(text_.substr(pos_, end - pos_));
    if (!value && c != '.') fail_expected("a finite number");  // '.' may start a relative path
    if (value) pos_ = end;
    return value;
  }

  std::string_view text_;
  std::size_t pos_ = 0;
};

std::string print_real(double value) {
  std::string text = fmt::format("{}", value);
  if (text.find_first_of(".en") == std::string::npos) text += ".0";
  return text;
}

}  // namespace

ParsedSpec parse_spec(std::string_view text) {
  return Parser(text).parse();
}

std::string print(const Value& value) {
  if (const auto* flag = std::get_if<bool>(&value)) return *flag ? "true" : "false";
  if (const auto* integer = std::get_if<std::int64_t>(&value)) return std::to_string(*integer);
  if (const auto* real = std::get_if<double>(&value)) return print_real(*real);
  if (const auto* text = std::get_if<std::string>(&value))
    return (std::ostringstream() << std::quoted(*text)).str();
  if (const auto* spec = std::get_if<ParsedSpec>(&value)) return print(*spec);
  std::string joined;
  for (const Value& item : std::get<List>(value)) joined += (joined.empty() ? "" : ", ") + print(item);
  return "[" + joined + "]";
}

std::string print(const ParsedSpec& spec) {
  if (spec.args.empty()) return spec.name;
  std::string joined;
  for (const Argument& arg : spec.args) {
    if (!joined.empty()) joined += ", ";
    if (!arg.name.empty()) joined += arg.name + "=";
    joined += print(arg.value);
  }
  return spec.name + "(" + joined + ")";
}

bool operator==(const ParsedSpec& a, const ParsedSpec& b) {
  return print(a) == print(b);
}

}  // namespace tacit
