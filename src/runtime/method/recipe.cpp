#include "method/recipe.h"

#include <algorithm>

#define TOML_EXCEPTIONS 0
// toml++ 3.3 asserts that a key does not begin with "{". Without the assertion it reports a proper error.
#define TOML_ASSERT(condition) static_assert(true)
#include <toml++/toml.h>

#include "base/error.h"
#include "base/text.h"
#include "method/utf8.h"

namespace tacit {
namespace {

const RecipeKey& find_key(std::string_view name) {
  std::vector<std::string> known;
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name == name) return key;
    known.emplace_back(key.name);
  }
  fail("unknown recipe key '{}'{}", name, suggestion(std::string(name), known));
}

// Parses text into one field. Errors name the key.
struct Setter {
  Recipe& recipe;
  const RecipeKey& key;
  std::string_view text;

  void operator()(ParsedSpec Recipe::*field) const {
    try {
      recipe.*field = parse_spec(text);
    } catch (const RuntimeError& error) {
      fail("{}: {}; expected a spec string such as {} = \"{}\"", key.name, error.what(), key.name,
           get(Recipe{}, key));
    }
  }
  void operator()(long Recipe::*field) const {
    const auto value = parse_number<long>(text);
    if (!value || *value < key.minimum)
      fail("{} must be an integer of at least {}, got {}", key.name, key.minimum, text);
    recipe.*field = *value;
  }
  void operator()(double Recipe::*field) const {
    const auto value = parse_number<double>(text);
    if (!value || !(*value >= 0 && *value <= 1))
      fail("{} must be a number from 0 to 1, got {}", key.name, text);
    recipe.*field = *value;
  }
  void operator()(std::string Recipe::*field) const {
    std::string choice(text);
    if (!key.choices.empty() && std::ranges::find(key.choices, choice) == key.choices.end()) {
      fail("{}: invalid choice '{}'{}", key.name, text, suggestion(choice, key.choices));
    }
    recipe.*field = std::move(choice);
  }
};

struct Getter {
  const Recipe& recipe;

  std::string operator()(ParsedSpec Recipe::*field) const { return print(recipe.*field); }
  std::string operator()(long Recipe::*field) const { return std::to_string(recipe.*field); }
  std::string operator()(double Recipe::*field) const { return fmt::format("{}", recipe.*field); }
  std::string operator()(std::string Recipe::*field) const { return recipe.*field; }
};

std::string quoted(const std::string& text) {
  std::string result = "\"";
  for (const char c : text) {
    if (c == '"' || c == '\\') result += '\\';
    if (c == '\n') {
      result += "\\n";
    } else if (static_cast<unsigned char>(c) < 0x20 || c == 0x7f) {
      result += fmt::format("\\u{:04X}", static_cast<unsigned char>(c));
    } else {
      result += c;
    }
  }
  return result + '"';
}

bool is_integer_key(const RecipeKey& key) {
  return std::holds_alternative<long Recipe::*>(key.field);
}
bool is_fraction_key(const RecipeKey& key) {
  return std::holds_alternative<double Recipe::*>(key.field);
}

// Returns a TOML value as text. Throws RuntimeError if its type does not match the key.
std::string text_of(const toml::node& node, const RecipeKey& key) {
  const bool number = is_integer_key(key) || is_fraction_key(key);
  if (const auto* integer = node.as_integer(); integer != nullptr && number)
    return std::to_string(integer->get());
  if (const auto* real = node.as_floating_point(); real != nullptr && is_fraction_key(key)) {
    return fmt::format("{}", real->get());
  }
  if (const auto* text = node.as_string(); text != nullptr && !number) {
    std::string plain = unescape_utf8(text->get());
    if (!is_utf8(plain)) fail("{} must be UTF-8", key.name);
    return plain;
  }
  fail("{} must be {}", key.name,
       is_integer_key(key)    ? "an integer"
       : is_fraction_key(key) ? "a number from 0 to 1"
                              : "a quoted string");
}

RecipeKey choice_key(std::string_view name, std::string_view help, std::string Recipe::*field,
                     std::vector<std::string> choices) {
  return {.name = name, .help = help, .field = field, .choices = std::move(choices)};
}

}  // namespace

const std::vector<RecipeKey>& recipe_keys() {
  static const std::vector<RecipeKey> keys = {
      {"description", "One-line description, shown by `tacit list`", &Recipe::description},
      {"gradients", "Codec for the gradient all-reduce before every update; none disables it",
       &Recipe::gradients},
      {"topology", "Graph over which nodes gossip between global averages; none disables gossip",
       &Recipe::topology},
      {"schedule", "Schedule of global parameter averages; an average replaces that step's gossip",
       &Recipe::schedule},
      {"codec", "Codec for gossip messages", &Recipe::codec},
      {"consensus_step_size", "Step size of gossip toward the neighbors' models (gamma in CHOCO-SGD)",
       &Recipe::consensus_step_size},
      {"gossip_every", "Steps between gossip rounds", &Recipe::gossip_every, 1},
      {"global_codec",
       "Codec for global averages; compresses the change since the last one, with error feedback if biased",
       &Recipe::global_codec},
      {"outer", "Outer optimizer, applied to each global average", &Recipe::outer},
      {"outer_every", "Apply the outer optimizer at every n-th global average and plain averaging otherwise",
       &Recipe::outer_every, 1},
      choice_key("outer_on", "Whether the outer optimizer runs after global averages or after gossip rounds",
                 &Recipe::outer_on, {"averages", "gossip"}),
      choice_key("correction",
                 "Correction of gossip's bias on non-IID data: exact diffusion (d2) or gradient tracking",
                 &Recipe::correction, {"none", "d2", "tracking"}),
      {"group_size",
       "Nodes per group; a group averages gradients at every step, and gossip connects the groups",
       &Recipe::group_size, 1},
      {"fragments", "Number of model fragments; one is averaged every period / fragments steps",
       &Recipe::fragments, 1},
      {"merge", "Weight of the local model when a global average is applied", &Recipe::merge},
      {"delay", "Local steps that overlap with a parameter exchange; 0 makes rounds blocking",
       &Recipe::delay},
      choice_key("delay_correction",
                 "What a node adds to the shared model while an average is in flight: its local steps, or an "
                 "extrapolation of its compressed update",
                 &Recipe::delay_correction, {"local_steps", "lookahead"}),
      choice_key(
          "rescale",
          "With adaptive, updates are lengthened to undo the effect of averaging on optimizers such as Adam, "
          "and shortened if training becomes unstable",
          &Recipe::rescale, {"none", "adaptive"}),
      {"inner", "Inner (local) optimizer", &Recipe::inner},
      choice_key("lr_scale",
                 "Scale the learning rate by the node count (linear) or by its square root (root)",
                 &Recipe::lr_scale, {"none", "linear", "root"}),
      choice_key(
          "optimizer_state",
          "Whether a global average keeps, resets or averages the inner optimizer's state, such as momentum",
          &Recipe::optimizer_state, {"keep", "reset", "average"}),
      {"stop_check_every", "Steps between checks for a stop request, in recipes without global rounds",
       &Recipe::stop_check_every, 1},
      {"seed", "Random seed", &Recipe::seed},
  };
  return keys;
}

void set(Recipe& recipe, std::string_view name, std::string_view text) {
  const RecipeKey& key = find_key(name);
  std::visit(Setter{recipe, key, text}, key.field);
}

std::string get(const Recipe& recipe, const RecipeKey& key) {
  return std::visit(Getter{recipe}, key.field);
}

Recipe parse_recipe(std::string_view text, std::string_view origin) {
  const toml::parse_result parsed = toml::parse(escape_utf8(text), origin);
  if (!parsed) {
    const auto& error = parsed.error();
    const bool is_non_ascii = unescape_utf8(error.description()) != error.description();
    fail("{}, line {}: {}", origin, error.source().begin.line,
         is_non_ascii ? "non-ASCII characters must be quoted" : error.description());
  }
  Recipe recipe;
  for (const auto& [name, node] : parsed.table()) {
    try {
      const RecipeKey& key = find_key(unescape_utf8(name.str()));
      set(recipe, key.name, text_of(node, key));
    } catch (const RuntimeError& error) {
      fail("{}, line {}: {}", origin, node.source().begin.line, error.what());
    }
  }
  return recipe;
}

std::string print(const Recipe& recipe) {
  std::string result;
  for (const RecipeKey& key : recipe_keys()) {
    const std::string value = get(recipe, key);
    result += fmt::format("{} = {}\n", key.name,
                          is_integer_key(key) || is_fraction_key(key) ? value : quoted(value));
  }
  return result;
}

}  // namespace tacit
