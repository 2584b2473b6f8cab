// Argument parsing for spec strings. The same calls record the parameters shown by `tacit list`.
#pragma once

#include <limits>
#include <optional>
#include <string>
#include <vector>

#include "base/spelled.h"

namespace tacit {

// The interval of values that a parameter accepts.
struct Range {
  double low = -std::numeric_limits<double>::infinity();
  double high = std::numeric_limits<double>::infinity();
  bool low_open = false;
  bool high_open = false;

  [[nodiscard]] bool holds(double value) const;
  [[nodiscard]] std::string text() const;  // "in (0, 1]", "at least 1"
};

constexpr Range at_least(double low) {
  return {.low = low};
}
constexpr Range above(double low) {
  return {.low = low, .low_open = true};
}
constexpr Range between(double low, double high) {
  return {.low = low, .high = high};
}  // [low, high]
constexpr Range share() {
  return {.low = 0, .high = 1, .low_open = true};
}  // (0, 1]
constexpr Range fraction() {
  return {.low = 0, .high = 1, .high_open = true};
}  // [0, 1)

// The documentation of a parameter. An empty `default_value` marks it as required.
struct Parameter {
  std::string name, type, fallback, help;
};

// Passed in place of a default value to make a parameter required.
inline constexpr std::nullopt_t required = std::nullopt;

// The arguments of a spec. Each accessor finds its argument by name or position, validates it and consumes
// it. Errors report the owner, the parameter, the constraint and the offending value.
class Args {
 public:
  explicit Args(const Spelled& spelled);
  // Returns an Args that only records parameters. Required ones evaluate to a small valid value.
  static Args describing(std::string owner);

  double number(const std::string& name, std::optional<double> fallback, const std::string& help,
                Range range = {});
  long whole(const std::string& name, std::optional<long> fallback, const std::string& help,
             Range range = {});
  // Reads an integer in [1, max_value].
  std::size_t size(const std::string& name, long fallback, const std::string& help, double most = 1e6) {
    return static_cast<std::size_t>(whole(name, fallback, help, {1, most}));
  }
  bool flag(const std::string& name, bool fallback, const std::string& help);
  std::string text(const std::string& name, const std::optional<std::string>& fallback,
                   const std::string& help);
  // Reads one of `choices`. The first is the default.
  std::string choice(const std::string& name, const std::vector<std::string>& choices,
                     const std::string& help);
  std::vector<double> numbers(const std::string& name, const std::optional<std::vector<double>>& fallback,
                              const std::string& help, Range range = {});
  Spelled policy(const std::string& name, const std::optional<std::string>& fallback,
                 const std::string& help);

  void done() const;

  [[nodiscard]] const std::string& owner() const { return owner_; }
  [[nodiscard]] bool describes() const { return describes_; }
  [[nodiscard]] const std::vector<Parameter>& parameters() const { return parameters_; }

 private:
  Args() = default;
  std::optional<Value> take(const std::string& name, Parameter parameter);
  [[noreturn]] void wrong(const std::string& name, const std::string& must, const std::string& given) const;
  double checked(const std::string& name, double value, Range range) const;
  void need(const std::string& name, bool has_fallback) const;

  std::string owner_;
  std::vector<Argument> left_;
  std::size_t next_place_ = 0;
  bool describes_ = false;
  std::vector<Parameter> parameters_;
};

}  // namespace tacit
