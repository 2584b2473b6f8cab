#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/optimizer/lr_schedule.h"
#include "backends/backend.h"
#include "cli/command.h"
#include "data/images.h"
#include "data/partition.h"
#include "data/texts.h"
#include "method/method.h"
#include "method/recipe.h"
#include "runner/table.h"
#include "session/json.h"
#include "tasks/task.h"

namespace tacit::cli {
namespace {

// A component that can be selected by name.
struct Entry {
  std::string name, help;
  std::vector<Parameter> parameters;
  std::string text;  // TOML source, for recipes
};

struct Kind {
  std::string name;
  std::vector<Entry> entries;
};

template <class T>
Kind list_registry(const std::string& name, const Registry<T>& registry) {
  Kind kind{name, {}};
  for (const RegistryEntry<T>& item : registry.items()) {
    kind.entries.push_back(
        {std::string(item.name), std::string(item.help), Registry<T>::parameters(item), ""});
  }
  return kind;
}

Kind recipes() {
  Kind kind{"recipes", {}};
  for (const BuiltinRecipe& recipe : library()) {
    const std::string about = parse_recipe(recipe.text, recipe.name).description;
    kind.entries.push_back({std::string(recipe.name), about, {}, std::string(recipe.text)});
  }
  std::stable_partition(kind.entries.begin(), kind.entries.end(),
                        [](const Entry& entry) { return is_recommended(entry.name); });
  return kind;
}

Kind keys() {
  Kind kind{"keys", {}};
  for (const RecipeKey& key : recipe_keys()) {
    const bool is_integer = std::holds_alternative<long Recipe::*>(key.field);
    const bool is_real = std::holds_alternative<double Recipe::*>(key.field);
    const bool is_policy = std::holds_alternative<Spec Recipe::*>(key.field);
    const char* type_name = is_integer ? "integer" : is_real ? "number" : is_policy ? "spec" : "string";
    const Parameter value{"", type_name, get(Recipe{}, key), ""};
    kind.entries.push_back({std::string(key.name), std::string(key.help), {value}, ""});
  }
  return kind;
}

std::vector<Kind> all_kinds() {
  return {recipes(),
          keys(),
          list_registry("topologies", topologies()),
          list_registry("schedules", schedules()),
          list_registry("codecs", codecs()),
          list_registry("outer-optimizers", outer_optimizers()),
          list_registry("inner-optimizers", inner_optimizers()),
          list_registry("lr-schedules", lr_schedules()),
          list_registry("tasks", tasks()),
          list_registry("images", data::image_sources()),
          list_registry("texts", data::text_sources()),
          list_registry("partitions", data::partitions()),
          list_registry("backends", backends())};
}

// Returns the kind with this name, or all entries with this name.
std::vector<Kind> select_kinds(const std::string& name) {
  std::vector<Kind> found;
  std::vector<std::string> known;
  for (Kind& kind : all_kinds()) {
    if (kind.name == name) return {kind};
    known.push_back(kind.name);
    Kind matches{kind.name, {}};
    for (Entry& entry : kind.entries) {
      known.push_back(entry.name);
      if (entry.name == name) matches.entries.push_back(std::move(entry));
    }
    if (!matches.entries.empty()) found.push_back(std::move(matches));
  }
  if (found.empty()) fail("list: unknown name '{}'{}", name, suggestion(name, known));
  return found;
}

nlohmann::ordered_json json_of(const std::vector<Kind>& kinds) {
  auto document = nlohmann::ordered_json::object();
  for (const Kind& kind : kinds) {
    auto& entries = document[kind.name] = nlohmann::ordered_json::array();
    for (const Entry& entry : kind.entries) {
      nlohmann::ordered_json item = {{"name", entry.name}, {"help", entry.help}};
      if (kind.name == "recipes") {
        item["recommended"] = is_recommended(entry.name);
        item["toml"] = entry.text;
      }
      for (const Parameter& parameter : entry.parameters) {
        nlohmann::ordered_json described = {{"type", parameter.type}, {"default", parameter.default_value}};
        if (parameter.name.empty()) {
          item.update(described);
          continue;
        }
        described["name"] = parameter.name;
        described["help"] = parameter.help;
        item["parameters"].push_back(described);
      }
      entries.push_back(item);
    }
  }
  return document;
}

void print_names(const Kind& kind) {
  Table table{{kind.name, ""}, {}, 2};
  for (const Entry& entry : kind.entries) table.rows.push_back({entry.name, entry.help});
  fmt::print("{}\n", print(table));
}

void print_recipes(const Kind& kind) {
  Kind recommended{"recommended recipes", {}}, research{"research recipes", {}};
  for (const Entry& entry : kind.entries) {
    (is_recommended(entry.name) ? recommended : research).entries.push_back(entry);
  }
  print_names(recommended);
  print_names(research);
}

void print_keys(const Kind& kind) {
  Table table{{"key", "type", "default", ""}, {}, 4};
  for (const Entry& entry : kind.entries) {
    table.rows.push_back(
        {entry.name, entry.parameters[0].type, entry.parameters[0].default_value, entry.help});
  }
  fmt::print("{}\n", print(table));
}

void print_entry(const Entry& entry) {
  fmt::print("{}: {}\n", entry.name, entry.help);
  if (!entry.text.empty()) fmt::print("\n{}", entry.text);
  for (const Parameter& parameter : entry.parameters) {
    const std::string fallback = parameter.default_value.empty() ? "" : " = " + parameter.default_value;
    fmt::print("  {:<28} {:<16} {}\n", parameter.name + fallback, parameter.type, parameter.help);
  }
  fmt::print("\n");
}

void execute(const std::string& name, bool as_json) {
  const std::vector<Kind> kinds = name.empty() ? all_kinds() : select_kinds(name);
  if (as_json) return fmt::print("{}\n", dump_json(json_of(kinds), 2));
  for (const Kind& kind : kinds) {
    const bool details = !name.empty() && name != "recipes";
    if (kind.name == "keys") {
      print_keys(kind);
    } else if (!details && kind.name == "recipes") {
      print_recipes(kind);
    } else if (!details) {
      print_names(kind);
    } else {
      for (const Entry& entry : kind.entries) print_entry(entry);
    }
  }
}

}  // namespace

Command list_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand(
      "list", "List recipes, tasks, backends and other components with their parameters");
  struct Flags {
    std::string name;
    bool json = false;
  };
  auto flags = std::make_shared<Flags>();
  app->add_option("name", flags->name,
                  "A kind (recipes, keys, topologies, schedules, ...) or a component name (default: all)");
  app->add_flag("--json", flags->json, "Print the result as JSON");
  return {app, [flags] { execute(flags->name, flags->json); }};
}

}  // namespace tacit::cli
