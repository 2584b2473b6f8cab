#include "base/args.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>

#include "base/error.h"

namespace tacit {
namespace {

std::optional<double> as_number(const Value& value) {
  if (const auto* integer = std::get_if<std::int64_t>(&value)) return static_cast<double>(*integer);
  if (const auto* real = std::get_if<double>(&value)) return *real;
  return std::nullopt;
}

double placeholder_value(Range range) {
  if (!std::isfinite(range.low)) return std::isfinite(range.high) ? std::min(1.0, range.high) : 1.0;
  return range.low_open ? range.low + (std::isfinite(range.high) ? (range.high - range.low) / 2 : 1.0)
                        : range.low;
}

}  // namespace

bool Range::contains(double value) const {
  const bool low_ok = low_open ? value > low : value >= low;
  const bool high_ok = high_open ? value < high : value <= high;
  return low_ok && high_ok;
}

std::string Range::to_string() const {
  if (!std::isfinite(high)) return fmt::format("{} {}", low_open ? "greater than" : "at least", low);
  if (!std::isfinite(low)) return fmt::format("{} {}", high_open ? "less than" : "at most", high);
  return fmt::format("in {}{}, {}{}", low_open ? '(' : '[', low, high, high_open ? ')' : ']');
}

std::size_t argument_index(const ParsedSpec& spec, const std::vector<Parameter>& known,
                           const std::string& name) {
  for (std::size_t index = 0; index < spec.args.size(); ++index) {
    const bool is_positional = spec.args[index].name.empty() && index < known.size();
    if ((is_positional ? known[index].name : spec.args[index].name) == name) return index;
  }
  return spec.args.size();
}

void set_argument(ParsedSpec& spec, const std::vector<Parameter>& known, const std::string& name,
                  Value value) {
  const std::size_t index = argument_index(spec, known, name);
  if (index == spec.args.size()) spec.args.push_back({name, {}});
  spec.args[index].value = std::move(value);
}

Args::Args(const ParsedSpec& spec) : owner_(spec.name), remaining_(spec.args) {
  bool named = false;
  for (const Argument& arg : remaining_) {
    if (arg.name.empty() && named) {
      fail("{}: positional argument {} follows a keyword argument; pass it by name", print(spec),
           print(arg.value));
    }
    named = named || !arg.name.empty();
  }
}

Args Args::for_introspection(std::string owner) {
  Args args(ParsedSpec{std::move(owner), {}});
  args.introspecting_ = true;
  return args;
}

void Args::fail_invalid(const std::string& name, const std::string& constraint,
                        const std::string& actual) const {
  fail("{}: {} must be {}, got {}", owner_, name, constraint, actual);
}

std::optional<Value> Args::take(const Parameter& parameter, bool has_default) {
  parameters_.push_back(parameter);
  const std::string& name = parameter.name;
  const auto find_keyword = [&] { return std::ranges::find(remaining_, name, &Argument::name); };
  // Positional arguments come first and are consumed in order.
  const bool positional = !remaining_.empty() && remaining_.front().name.empty();
  const auto found = positional ? remaining_.begin() : find_keyword();
  if (found == remaining_.end()) {
    if (has_default || introspecting_) return std::nullopt;
    fail("{}: missing required argument {} ({}); write {}({}=...)", owner_, name, parameter.help, owner_,
         name);
  }
  Value value = std::move(found->value);
  remaining_.erase(found);
  if (find_keyword() != remaining_.end()) {
    fail("{}: {} (parameter {}) is given twice", owner_, name, parameters_.size());
  }
  return value;
}

double Args::check_range(const std::string& name, double value, Range range) const {
  if (!range.contains(value)) fail_invalid(name, range.to_string(), fmt::format("{}", value));
  return value;
}

double Args::number(const std::string& name, std::optional<double> default_value, const std::string& help,
                    Range range) {
  const auto actual = take({name, "number", default_value ? fmt::format("{}", *default_value) : "", help},
                           default_value.has_value());
  if (!actual) return default_value.value_or(placeholder_value(range));
  const auto value = as_number(*actual);
  if (!value) fail_invalid(name, "a number", print(*actual));
  return check_range(name, *value, range);
}

long Args::integer(const std::string& name, std::optional<long> default_value, const std::string& help,
                   Range range) {
  const auto actual = take({name, "integer", default_value ? fmt::format("{}", *default_value) : "", help},
                           default_value.has_value());
  if (!actual) return default_value.value_or(static_cast<long>(std::ceil(placeholder_value(range))));
  const auto value = as_number(*actual);
  if (!value || *value != std::floor(*value) || std::abs(*value) > 0x1p53) {
    fail_invalid(name, "an integer", print(*actual));
  }
  return static_cast<long>(check_range(name, *value, range));
}

bool Args::flag(const std::string& name, bool default_value, const std::string& help) {
  const auto actual = take({name, "true or false", default_value ? "true" : "false", help}, true);
  if (!actual) return default_value;
  if (const auto* value = std::get_if<bool>(&*actual)) return *value;
  fail_invalid(name, "true or false", print(*actual));
}

std::string Args::text(const std::string& name, const std::optional<std::string>& default_value,
                       const std::string& help) {
  const auto actual = take({name, "string", default_value.value_or(""), help}, default_value.has_value());
  if (!actual) return default_value.value_or("");
  if (const auto* value = std::get_if<std::string>(&*actual)) return *value;
  if (const auto* word = std::get_if<ParsedSpec>(&*actual); word && word->args.empty()) return word->name;
  fail_invalid(name, "a string", print(*actual));
}

std::string Args::choice(const std::string& name, const std::vector<std::string>& choices,
                         const std::string& help) {
  std::string value = text(name, choices.front(), fmt::format("{} ({})", help, fmt::join(choices, " | ")));
  if (std::ranges::find(choices, value) == choices.end()) {
    fail("{}: '{}' is not a valid value for {}{}", owner_, value, name, suggestion(value, choices));
  }
  return value;
}

std::vector<double> Args::number_list(const std::string& name,
                                      const std::optional<std::vector<double>>& default_value,
                                      const std::string& help, Range range) {
  const std::string default_text = default_value ? fmt::format("[{}]", fmt::join(*default_value, ", ")) : "";
  const auto actual = take({name, "list of numbers", default_text, help}, default_value.has_value());
  if (!actual) return default_value.value_or(std::vector<double>{placeholder_value(range)});
  const auto* list = std::get_if<List>(&*actual);
  if (!list) fail_invalid(name, "a list like [1, 2]", print(*actual));
  std::vector<double> values;
  for (const Value& item : *list) {
    const auto value = as_number(item);
    if (!value) fail_invalid(name, "a list of numbers", print(*actual));
    values.push_back(check_range(name, *value, range));
  }
  return values;
}

ParsedSpec Args::policy(const std::string& name, const std::optional<std::string>& default_value,
                        const std::string& help) {
  const auto actual = take({name, "spec", default_value.value_or(""), help}, default_value.has_value());
  if (!actual) return parse_spec(default_value.value_or("none"));
  if (const auto* value = std::get_if<ParsedSpec>(&*actual)) return *value;
  fail_invalid(name, "a policy like every(6)", print(*actual));
}

void Args::reject_unused() const {
  if (remaining_.empty() || introspecting_) return;
  const Argument& extra = remaining_.front();
  if (extra.name.empty()) {
    fail("{}: unexpected argument {} (takes at most {})", owner_, print(extra.value), parameters_.size());
  }
  std::vector<std::string> known;
  for (const Parameter& parameter : parameters_) known.push_back(parameter.name);
  if (known.empty()) fail("{}: takes no parameters, got {}", owner_, extra.name);
  fail("{}: unknown parameter '{}'{}", owner_, extra.name, suggestion(extra.name, known));
}

}  // namespace tacit
