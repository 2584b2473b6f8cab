#include "base/spec.h"

#include <algorithm>
#include <charconv>
#include <cmath>
#include <optional>

#include "base/error.h"

namespace tacit {
namespace {

constexpr int max_depth = 16;

bool is_word_start(char c) {
  return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || c == '_' || c == '/' || c == '.' || c == '~';
}
bool is_word_char(char c) {
  return is_word_start(c) || (c >= '0' && c <= '9') || c == '-';
}

// Matches an IPv4 address such as "10.0.0.1".
bool is_ipv4_address(std::string_view token) {
  return token.find_first_not_of("0123456789.") == std::string_view::npos &&
         std::count(token.begin(), token.end(), '.') == 3;
}

class Parser {
 public:
  explicit Parser(std::string_view text) : text_(text) {}

  Spec parse() {
    Spec result = parse_call(0);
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

  Spec parse_call(int depth) {
    if (depth > max_depth) fail("'{}': nested more than {} levels deep", text_, max_depth);
    Spec result{parse_word(), {}};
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
      if (consume('=')) return {std::move(name), value(depth)};
      pos_ = begin;
    }
    return {"", value(depth)};
  }

  Value value(int depth) {
    skip_space();
    if (pos_ >= text_.size()) fail_expected("a value");
    const char c = text_[pos_];
    if (c == '"') return parse_string();
    if (c == '[') return parse_list(depth);
    if (auto number = parse_number()) return *number;
    Spec inner = parse_call(depth + 1);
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
      result.push_back(value(depth + 1));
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

  std::optional<Value> parse_number() {
    const char c = text_[pos_];
    if (c != '-' && c != '+' && c != '.' && (c < '0' || c > '9')) return std::nullopt;
    const std::size_t skip = c == '+' ? 1 : 0;
    if (skip == 1 && pos_ + 1 < text_.size() && text_[pos_ + 1] == '-') fail_expected("a finite number");
    std::size_t end = pos_ + skip;
    while (end < text_.size() && (is_word_char(text_[end]) || text_[end] == '+')) ++end;
    const char* first = text_.data() + pos_ + skip;
    const char* last = text_.data() + end;
    std::int64_t parse = 0;
    if (auto [stop, error] = std::from_chars(first, last, parse); error == std::errc() && stop == last) {
      pos_ = end;
      return parse;
    }
    double real = 0;
    if (auto [stop, error] = std::from_chars(first, last, real);
        error == std::errc() && stop == last && std::isfinite(real)) {
      pos_ = end;
      return real;
    }
    if (const std::string_view token = text_.substr(pos_, end - pos_); is_ipv4_address(token)) {
      pos_ = end;
      return std::string(token);
    }
    if (c == '.') return std::nullopt;  // a relative path such as ./a/path
    fail_expected("a finite number");
  }

  std::string_view text_;
  std::size_t pos_ = 0;
};

std::string quote(const std::string& text) {
  std::string result = "\"";
  for (const char c : text) {
    if (c == '"' || c == '\\') result += '\\';
    result += c;
  }
  return result + '"';
}

std::string print_real(double value) {
  std::string text = fmt::format("{}", value);
  if (text.find_first_of(".en") == std::string::npos) text += ".0";
  return text;
}

struct Printer {
  std::string operator()(bool value) const { return value ? "true" : "false"; }
  std::string operator()(std::int64_t value) const { return std::to_string(value); }
  std::string operator()(double value) const { return print_real(value); }
  std::string operator()(const std::string& value) const { return quote(value); }
  std::string operator()(const Spec& value) const { return print(value); }
  std::string operator()(const List& values) const {
    std::string result;
    for (const Value& value : values) result += (result.empty() ? "" : ", ") + print(value);
    return "[" + result + "]";
  }
};

}  // namespace

Spec parse_spec(std::string_view text) {
  return Parser(text).parse();
}

std::string print(const Value& value) {
  return std::visit(
      Printer{},
      static_cast<const std::variant<bool, std::int64_t, double, std::string, List, Spec>&>(value));
}

std::string print(const Spec& spec) {
  if (spec.args.empty()) return spec.name;
  std::string joined;
  for (const Argument& arg : spec.args) {
    if (!joined.empty()) joined += ", ";
    if (!arg.name.empty()) joined += arg.name + "=";
    joined += print(arg.value);
  }
  return spec.name + "(" + joined + ")";
}

bool operator==(const Spec& a, const Spec& b) {
  return print(a) == print(b);
}

}  // namespace tacit
