#include "study/experiment.h"

#include <algorithm>

#define TOML_EXCEPTIONS 0
// See method/recipe.cpp.
#define TOML_ASSERT(condition) static_assert(true)
#include <toml++/toml.h>

#include "method/recipe.h"
#include "method/utf8.h"
#include "session/draft.h"

namespace tacit::study {
namespace {

// Of the file, of a part or of a row, beside those of recipes and any number of a paper or its machine.
const std::vector<std::string> row_keys = {
    "title",   "name",    "notes",     "like",      "task",       "world",       "method",  "nodes",
    "trials",  "seeds",   "steps",     "length",    "sample",     "evaluate",    "until",   "tune",
    "remark",  "twin",    "better",    "columns",   "played",     "largest",     "spreads", "chart.file",
    "chart.x", "chart.y", "chart.log", "full.task", "full.steps", "full.numbers"};
const std::vector<std::string> claim_keys = {"what",     "number", "least",  "most",  "rows",
                                             "expected", "within", "unless", "remark"};

void check_key(const std::string& name, std::vector<std::string> known) {
  if (known == row_keys) {
    if (name.starts_with("paper.") || name.starts_with("machine.")) return;
    for (const RecipeKey& key : recipe_keys()) known.emplace_back(key.name);
  }
  if (std::find(known.begin(), known.end(), name) == known.end()) {
    fail("no key '{}'{}", name, suggestion(name, known));
  }
}

std::string item_of(const toml::node& node) {
  if (const auto* text = node.as_string()) return unescape_utf8(text->get());
  if (const auto* whole = node.as_integer()) return std::to_string(whole->get());
  if (const auto* number = node.as_floating_point()) return fmt::format("{}", number->get());
  if (const auto* yes = node.as_boolean()) return yes->get() ? "1" : "0";
  fail("a text, a number or a list of them must stand here");
}

// Reads one file. Tables in lists, which are rows, claims and parts, are no keys.
class ExperimentReader {
 public:
  explicit ExperimentReader(std::string origin) : origin_(std::move(origin)) {}

  Part part(const toml::table& table) const {
    Part part{entries(table, row_keys), {}, {}};
    for (const toml::table* row : tables(table, "row")) part.rows.push_back(entries(*row, row_keys));
    for (const toml::table* claim : tables(table, "claim")) {
      part.claims.push_back(entries(*claim, claim_keys));
      if (!part.claims.back().text("number").empty()) continue;
      fail("{}, line {}: a claim needs a number, as in number = \"loss[PGA] / loss[gossip]\"", origin_,
           claim->source().begin.line);
    }
    return part;
  }

  static std::vector<const toml::table*> tables(const toml::table& table, std::string_view name) {
    std::vector<const toml::table*> found;
    if (!table[name].is_array_of_tables()) return found;
    for (const toml::node& node : *table[name].as_array()) found.push_back(node.as_table());
    return found;
  }

 private:
  Entries entries(const toml::table& table, const std::vector<std::string>& known,
                  const std::string& prefix = "") const {
    Entries entries;
    for (const auto& [key, node] : table) {
      const std::string name = prefix + unescape_utf8(key.str());
      if (node.is_array_of_tables()) continue;
      if (node.is_table()) {
        entries.merge(this->entries(*node.as_table(), known, name + "."));
        continue;
      }
      Entry& entry = entries[name];
      entry.place = fmt::format("{}, line {}", origin_, node.source().begin.line);
      within(entry, [&, &one = node] {
        check_key(name, known);
        if (!one.is_array()) return entry.items.push_back(item_of(one));
        for (const toml::node& item : *one.as_array()) entry.items.push_back(item_of(item));
      });
    }
    return entries;
  }

  std::string origin_;
};

toml::parse_result parsed(std::string_view text, const std::string& origin) {
  toml::parse_result result = toml::parse(escape_utf8(text), origin);
  if (result) return result;
  fail("{}, line {}: {}", origin, result.error().source().begin.line,
       unescape_utf8(result.error().description()));
}

}  // namespace

const Entry* Entries::entry(std::string_view key) const {
  const auto found = find(key);
  return found == end() || found->second.items.empty() ? nullptr : &found->second;
}

std::string Entries::text(std::string_view key) const {
  return entry(key) == nullptr ? "" : entry(key)->items.front();
}

Experiment parse_experiment(std::string_view text, const std::string& origin) {
  const toml::parse_result file = parsed(text, origin);
  const ExperimentReader reader(origin);
  Part common = reader.part(file.table());
  for (const TravellingExperiment& one : travelling_experiments()) {
    if (one.name != common.keys.text("like")) continue;
    const toml::parse_result like = parsed(one.text, std::string(one.name));
    const Entries keys = ExperimentReader(std::string(one.name)).part(like.table()).keys;
    common.keys.insert(keys.begin(), keys.end());
  }
  Experiment experiment{origin, common.keys.text("title"), {}};
  for (const toml::table* table : ExperimentReader::tables(file.table(), "part")) {
    Part part = reader.part(*table);
    part.keys.insert(common.keys.begin(), common.keys.end());
    if (part.rows.empty()) part.rows = common.rows;
    part.claims.insert(part.claims.begin(), common.claims.begin(), common.claims.end());
    experiment.parts.push_back(std::move(part));
  }
  if (experiment.parts.empty()) experiment.parts.push_back(std::move(common));
  for (const Part& part : experiment.parts) {
    const auto nameless = [](const Entries& row) { return row.text("name").empty(); };
    if (part.rows.empty() || std::any_of(part.rows.begin(), part.rows.end(), nameless)) {
      fail("{}: every part needs rows with a name; write [[row]] and below it name = and method =", origin);
    }
  }
  return experiment;
}

bool is_experiment(const std::string& path) {
  if (!path.ends_with(".toml") || !std::filesystem::exists(path)) return false;
  const toml::parse_result file = toml::parse(escape_utf8(read_file(path)), path);
  return file && (file.table().contains("row") || file.table().contains("part"));
}

}  // namespace tacit::study
