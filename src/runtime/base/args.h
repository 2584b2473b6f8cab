// Argument parsing for spec strings. The same calls record the parameters shown by `tacit list`.
#pragma once

#include <limits>
#include <optional>
#include <string>
#include <vector>

#include "base/spec.h"

namespace tacit {

// The interval of values that a parameter accepts.
struct Range {
  double low = -std::numeric_limits<double>::infinity();
  double high = std::numeric_limits<double>::infinity();
  bool low_open = false;
  bool high_open = false;

  [[nodiscard]] bool contains(double value) const;
  [[nodiscard]] std::string to_string() const;  // "in (0, 1]", "at least 1"
};

constexpr Range at_least(double low) {
  return {.low = low};
}
constexpr Range greater_than(double low) {
  return {.low = low, .low_open = true};
}
// [low, high]
constexpr Range between(double low, double high) {
  return {.low = low, .high = high};
}
// (0, 1]
constexpr Range positive_fraction() {
  return {.low = 0, .high = 1, .low_open = true};
}
// [0, 1)
constexpr Range proper_fraction() {
  return {.low = 0, .high = 1, .high_open = true};
}

// The documentation of a parameter. An empty `default_value` marks it as required.
struct Parameter {
  std::string name, type, default_value, help;
};

// Returns the position of a parameter's argument, which `spec` may give by name or by position, or else the
// number of arguments. `known` lists the parameters in positional order.
std::size_t argument_index(const ParsedSpec& spec, const std::vector<Parameter>& known,
                           const std::string& name);
// Replaces that argument, or adds it.
void set_argument(ParsedSpec& spec, const std::vector<Parameter>& known, const std::string& name,
                  Value value);

// Passed in place of a default value to make a parameter required.
inline constexpr std::nullopt_t required = std::nullopt;

// The arguments of a spec. Each accessor finds its argument by name or position, validates it and consumes
// it. Errors report the owner, the parameter, the constraint and the offending value.
class Args {
 public:
  explicit Args(const ParsedSpec& spec);
  // Returns an Args that only records parameters. Required ones evaluate to a small valid value.
  static Args for_introspection(std::string owner);

  double number(const std::string& name, std::optional<double> default_value, const std::string& help,
                Range range = {});
  long integer(const std::string& name, std::optional<long> default_value, const std::string& help,
               Range range = {});
  // Reads an integer in [1, max_value].
  std::size_t size(const std::string& name, long default_value, const std::string& help,
                   double max_value = 1e6) {
    return static_cast<std::size_t>(integer(name, default_value, help, {1, max_value}));
  }
  bool flag(const std::string& name, bool default_value, const std::string& help);
  std::string text(const std::string& name, const std::optional<std::string>& default_value,
                   const std::string& help);
  // Reads one of `choices`. The first is the default.
  std::string choice(const std::string& name, const std::vector<std::string>& choices,
                     const std::string& help);
  std::vector<double> number_list(const std::string& name,
                                  const std::optional<std::vector<double>>& default_value,
                                  const std::string& help, Range range = {});
  // Reads a nested spec.
  ParsedSpec policy(const std::string& name, const std::optional<std::string>& default_value,
                    const std::string& help);

  // Throws RuntimeError if an argument has not been consumed.
  void reject_unused() const;

  [[nodiscard]] const std::string& owner() const { return owner_; }
  [[nodiscard]] bool is_introspecting() const { return introspecting_; }
  [[nodiscard]] const std::vector<Parameter>& parameters() const { return parameters_; }

 private:
  // Records the parameter and consumes its argument. Throws RuntimeError if a required one is missing.
  std::optional<Value> take(const Parameter& parameter, bool has_default);
  [[noreturn]] void fail_invalid(const std::string& name, const std::string& constraint,
                                 const std::string& actual) const;
  double check_range(const std::string& name, double value, Range range) const;

  std::string owner_;
  std::vector<Argument> remaining_;
  bool introspecting_ = false;
  std::vector<Parameter> parameters_;
};

}  // namespace tacit
