#include <fmt/core.h>

#include "backends/backend.h"
#include "cli/command.h"
#include "cli/output.h"
#include "data/images.h"
#include "data/partition.h"
#include "data/texts.h"
#include "method/recipe.h"
#include "optimizers/lr_schedule.h"
#include "optimizers/optimizers.h"
#include "simulator/backends.h"
#include "tasks/task.h"

namespace tacit::cli {
namespace {

// Returns whether a built-in recipe is recommended for general use. The others are for research.
bool is_recommended(std::string_view recipe_name) {
  constexpr std::string_view names[] = {"auto",   "parallel",         "bf16",       "local",
                                        "diloco", "streaming-diloco", "sparseloco", "gossip-pga"};
  return std::ranges::find(names, recipe_name) != std::end(names);
}

struct ListFlags {
  std::string name;
  bool json = false;
};

template <class T>
Json list_registry(const Registry<T>& registry) {
  Json entries = Json::array();
  for (const RegistryEntry<T>& item : registry.items()) {
    Json entry = {{"name", item.name}, {"help", item.help}};
    for (const Parameter& parameter : Registry<T>::parameters(item)) {
      entry["parameters"].push_back({{"type", parameter.type},
                                     {"default", parameter.default_value},
                                     {"name", parameter.name},
                                     {"help", parameter.help}});
    }
    entries.push_back(entry);
  }
  return entries;
}

Json list_recipes() {
  Json entries;
  for (const bool recommended : {true, false}) {
    for (const BuiltinRecipe& recipe : library()) {
      if (is_recommended(recipe.name) != recommended) continue;
      const std::string help = parse_recipe(recipe.text, recipe.name).description;
      entries.push_back(
          {{"name", recipe.name}, {"help", help}, {"recommended", recommended}, {"toml", recipe.text}});
    }
  }
  return entries;
}

Json list_keys() {
  Json entries;
  for (const RecipeKey& key : recipe_keys()) {
    const bool is_integer = std::holds_alternative<long Recipe::*>(key.field);
    const bool is_real = std::holds_alternative<double Recipe::*>(key.field);
    const bool is_policy = std::holds_alternative<ParsedSpec Recipe::*>(key.field);
    const char* type = is_integer ? "integer" : is_real ? "number" : is_policy ? "spec" : "string";
    entries.push_back(
        {{"name", key.name}, {"help", key.help}, {"type", type}, {"default", get(Recipe{}, key)}});
  }
  return entries;
}

// Returns the components of each kind, in the format of --json.
Json all_kinds() {
  return {{"recipes", list_recipes()},
          {"keys", list_keys()},
          {"topologies", list_registry(topologies())},
          {"schedules", list_registry(schedules())},
          {"codecs", list_registry(codecs())},
          {"outer-optimizers", list_registry(outer_optimizers())},
          {"inner-optimizers", list_registry(inner_optimizers())},
          {"lr-schedules", list_registry(lr_schedules())},
          {"tasks", list_registry(tasks())},
          {"images", list_registry(data::image_sources())},
          {"texts", list_registry(data::text_sources())},
          {"partitions", list_registry(data::partitions())},
          {"backends", list_registry(backends())}};
}

std::string string_at(const Json& object, const char* key) {
  return object.at(key).get<std::string>();
}

// Returns the kind with this name, or all components with this name.
Json select_kinds(const Json& kinds, const std::string& name) {
  Json found;
  std::vector<std::string> known;
  for (const auto& [kind, entries] : kinds.items()) {
    if (kind == name) return {{kind, entries}};
    known.push_back(kind);
    for (const Json& entry : entries) {
      known.push_back(string_at(entry, "name"));
      if (known.back() == name) found[kind].push_back(entry);
    }
  }
  if (found.empty()) fail("list: unknown name '{}'{}", name, suggestion(name, known));
  return found;
}

// Prints the names and descriptions. For recipes, prints either the recommended ones or the others.
void print_names(const std::string& title, const Json& entries, bool recommended = false) {
  Table table{{title, ""}, {}, 2};
  for (const Json& entry : entries) {
    if (entry.value("recommended", false) == recommended)
      table.rows.push_back({string_at(entry, "name"), string_at(entry, "help")});
  }
  fmt::print("{}\n", print(table));
}

void print_keys(const Json& keys) {
  Table table{{"key", "type", "default", ""}, {}, 4};
  for (const Json& key : keys) {
    table.rows.push_back(
        {string_at(key, "name"), string_at(key, "type"), string_at(key, "default"), string_at(key, "help")});
  }
  fmt::print("{}\n", print(table));
}

void print_entry(const Json& entry) {
  fmt::print("{}: {}\n", string_at(entry, "name"), string_at(entry, "help"));
  if (entry.contains("toml")) fmt::print("\n{}", string_at(entry, "toml"));
  for (const Json& parameter : entry.value("parameters", Json::array())) {
    const std::string name = string_at(parameter, "name"), fallback = string_at(parameter, "default");
    fmt::print("  {:<28} {:<16} {}\n", fallback.empty() ? name : fmt::format("{} = {}", name, fallback),
               string_at(parameter, "type"), string_at(parameter, "help"));
  }
  fmt::print("\n");
}

void execute(const ListFlags& flags) {
  const Json kinds = flags.name.empty() ? all_kinds() : select_kinds(all_kinds(), flags.name);
  if (flags.json) return print_json(kinds);
  for (const auto& [kind, entries] : kinds.items()) {
    if (kind == "keys") {
      print_keys(entries);
    } else if (!flags.name.empty() && flags.name != "recipes") {
      for (const Json& entry : entries) print_entry(entry);
    } else if (kind == "recipes") {
      print_names("recommended recipes", entries, true);
      print_names("research recipes", entries);
    } else {
      print_names(kind, entries);
    }
  }
}

}  // namespace

void add_list_command(CLI::App& program) {
  auto [app, flags] = add_command<ListFlags>(
      program, "list", "List recipes, tasks, backends and other components with their parameters", execute);
  app.add_option("name", flags.name,
                 "A kind (recipes, keys, topologies, schedules, ...) or a component name (default: all)");
  app.add_flag("--json", flags.json, "Print the result as JSON");
}

}  // namespace tacit::cli
