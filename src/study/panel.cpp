#include <algorithm>
#include <cmath>

#include "data/logistic_samples.h"
#include "session/draft.h"
#include "study/experiment.h"

namespace tacit::study {
namespace {

// Starts from the named method, if any, then applies the part's keys and finally the row's.
Recipe recipe_of(const Place& place) {
  const Entry* const method = place.find("method");
  Recipe recipe;
  if (method != nullptr) recipe = within(*method, [&] { return load_recipe(place.text("method")); });
  for (const Entries* keys : {&place.panel->part.keys, &place.panel->part.rows[place.row]}) {
    for (const RecipeKey& key : recipe_keys()) {
      if (const Entry* const entry = keys->entry(key.name)) {
        within(*entry, [&] { set(recipe, key.name, place.filled(entry->items.front())); });
      }
    }
  }
  return recipe;
}

void add_panels(const Part& part, const Choices& choices, std::deque<Panel>& panels) {
  Panel panel{part, choices, nullptr};
  const Place place{&panel, Place::none};
  std::vector<int> usual;
  if (const Entry* const nodes = part.keys.entry("nodes")) {
    for (const std::string& item : nodes->items) {
      usual.push_back(static_cast<int>(within(*nodes, [&] { return parse_formula(item)(place); })));
    }
  } else {
    usual = {16};
  }
  const long steps = std::lround(place.number("steps", 1000));
  const bool full = choices.full && part.keys.contains("full.steps");
  const long usual_steps = full ? std::lround(place.number("full.steps")) : steps;
  panel.steps = choices.steps > 0 ? choices.steps
                : choices.quick   ? std::max(1L, usual_steps / 10)
                                  : usual_steps;
  panel.trials = choices.trials > 0 ? choices.trials
                 : choices.quick    ? 1
                                    : std::lround(place.number("trials", 1));
  std::vector<int> nodes = choices.nodes.empty() ? usual : choices.nodes;
  if (place.number("max_nodes_only", 0) != 0) nodes = {nodes.back()};
  for (const int count : nodes) {
    panel.nodes = count;
    panel.resized = panel.steps != steps || std::find(usual.begin(), usual.end(), count) == usual.end();
    panel.world = choices.world.empty() ? place.text("backend", "sim") : choices.world;
    panel.before = panels.empty() ? nullptr : &panels.back();
    panels.push_back(panel);
  }
}

// Returns a synthetic logistic regression problem with 8000 rows in LIBSVM format.
std::string problem(long seed) {
  constexpr std::size_t rows = 8000, dim = 20;
  constexpr float scale = 0.25F;  // matches the row norms of a9a, so the same learning rates work
  data::Table table(rows, dim);
  const Key key = Key(static_cast<std::uint64_t>(seed)).at(Purpose::data);
  data::fill_logistic({dim, 10}, {key, key}, {0, rows}, table);
  std::string text;
  for (std::size_t i = 0; i < rows; ++i) {
    const float label = i % 2 == 0 ? 1 : -1;  // each table row is the label times the features
    text += label > 0 ? "+1" : "-1";
    for (std::size_t j = 0; j < dim; ++j)
      text += fmt::format(" {}:{}", j + 1, label * scale * table.row(i)[j]);
    text += '\n';
  }
  return text;
}

// Returns the claim that one row ends with a better score than another, written as "PGA > gossip".
Claim claim_order(const Panel& panel, const std::string& order) {
  const std::size_t than = order.find(" > ");
  if (than == std::string::npos) fail("invalid ranking '{}'; write BETTER > WORSE, such as PGA > gossip", order);
  const Place better = Place{&panel}.in(order.substr(0, than)),
              worse = Place{&panel}.in(order.substr(than + 3));
  const Formula ahead = parse_formula("improvement"), deviation = parse_formula("stddev(score)");
  Claim claim{fmt::format("{} ahead of {}, {}", order.substr(0, than), order.substr(than + 3),
                          panel.by_accuracy ? "accuracy points" : "loss"),
              ahead(better) - ahead(worse), 0};
  if (std::abs(claim.measured) < std::hypot(deviation(better), deviation(worse))) {
    claim.remark = "within the variation between seeds";
  }
  return claim;
}

// Sets the accepted range for a value that is expected of every row. Both the value and its ratio to the
// first row may deviate by 30 %, as independent runs do. Rows that have converged to the first row share its
// noise, so their ratio has a tighter tolerance.
void limit(Claim& claim, const std::vector<double>& expected, std::size_t row, double first) {
  constexpr double honest = 0.3, same = 1.1, sharp = 0.06;
  const double ratio = expected[row] / expected[0], slack = row > 0 && ratio < same ? sharp : honest;
  const double beside = row == 0 ? expected[row] : ratio * first;
  claim.low = std::max(expected[row] * std::exp(-honest), beside * std::exp(-slack));
  claim.high = std::min(expected[row] * std::exp(honest), beside * std::exp(slack));
}

void add_claims(const Panel& panel, const Entries& keys, std::vector<Claim>& all) {
  const auto number = [&](std::string_view key, const Place& place, double fallback) {
    const Entry* const entry = keys.entry(key);
    return entry == nullptr ? fallback
                            : within(*entry, [&] { return parse_formula(entry->items.front())(place); });
  };
  constexpr double any = std::numeric_limits<double>::infinity();
  if (number("unless", {&panel}, 0) == 1) return;
  std::vector<double> expected;
  std::vector<std::string> rows = {""};
  if (keys.contains("rows")) rows = keys.at("rows").items;
  if (const Entry* const numbers = keys.entry("expected")) {
    rows.clear();
    for (const std::string& item : numbers->items) expected.push_back(parse_formula(item)({&panel}));
    for (const Entries& row : panel.part.rows) rows.push_back(row.text("name"));
  }
  for (std::size_t k = 0; k < rows.size(); ++k) {
    const Place place = rows[k].empty() ? Place{&panel} : Place{&panel}.in(rows[k]);
    Claim claim{place.filled(keys.text("description")), number("value", place, unknown),
                number("min", place, -any), number("max", place, any), keys.text("remark")};
    if (!rows[k].empty()) claim.what = rows[k] + ": " + claim.what;
    if (!expected.empty()) {
      if (std::isnan(claim.measured) || std::isnan(expected[k])) continue;
      const double slack = number("tolerance", place, unknown);
      claim.low = expected[k] - slack;
      claim.high = expected[k] + slack;
      if (std::isnan(slack)) limit(claim, expected, k, number("value", {&panel}, unknown));
    }
    all.push_back(std::move(claim));
  }
}

}  // namespace

std::span<const Sample> Place::samples() const {
  if (at() == nullptr || at()->runs.empty()) return {};
  return at()->runs[run == all ? 0 : run].samples;
}

double Place::mean(const std::function<double(const Run&)>& get) const {
  if (at() == nullptr || at()->runs.empty()) return unknown;
  if (run != all) return get(at()->runs[run]);
  double sum = 0;
  for (const Run& one : at()->runs) sum += get(one);
  return sum / static_cast<double>(at()->runs.size());
}

double Place::sampled(double (*get)(const Sample&)) const {
  return mean([&](const Run& one) { return get(one.samples[std::min(sample, one.samples.size() - 1)]); });
}

Place Place::in(const std::string& name) const {
  const Panel* of = panel;
  std::string wanted = name == "reference" ? text("reference") : name;
  if (const std::size_t colon = name.find(": "); colon != std::string::npos) {
    wanted = name.substr(colon + 2);
    for (const Panel* one = panel; one != nullptr; one = one->before) {
      if (one->part.keys.text("name") == name.substr(0, colon)) of = one;
    }
  }
  if (wanted == "first" || wanted.empty()) return {of, wanted.empty() ? none : 0, run};
  if (wanted == "same") return {of, row, run};
  std::vector<std::string> known;
  for (const Entries& keys : of->part.rows) known.push_back(keys.text("name"));
  const auto found = std::find(known.begin(), known.end(), wanted);
  if (found == known.end()) fail("unknown row '{}'{}", wanted, suggestion(wanted, known));
  return {of, static_cast<std::size_t>(found - known.begin()), run};
}

const Entry* Place::find(std::string_view key) const {
  const Entry* const own = row < panel->part.rows.size() ? panel->part.rows[row].entry(key) : nullptr;
  return own != nullptr ? own : panel->part.keys.entry(key);
}

std::string Place::text(std::string_view key, const char* fallback) const {
  const Entry* const entry = find(key);
  return entry == nullptr ? fallback : within(*entry, [&] { return filled(entry->items.front()); });
}

double Place::number(std::string_view key, double fallback) const {
  const Entry* const entry = find(key);
  return entry == nullptr ? fallback
                          : within(*entry, [&] { return parse_formula(entry->items.front())(*this); });
}

// Values that depend on results evaluate to 1 until a run exists, so that recipes can be validated first.
std::string Place::filled(std::string_view text) const {
  std::string result;
  while (true) {
    const std::size_t open = text.find('{'), close = text.find('}', open);
    result += text.substr(0, open);
    if (open == std::string_view::npos) return result;
    if (close == std::string_view::npos) fail("missing }} in '{}'", text);
    const std::string_view inner = text.substr(open + 1, close - open - 1);
    const std::string data = data_named(inner, panel->choices);
    const double value = data.empty() ? parse_formula(inner)(*this) : 0;
    const bool begun = !panel->rows.empty() && !panel->rows.front().runs.empty();
    result += !data.empty() ? data : fmt::format("{}", std::isnan(value) && !begun ? 1 : value);
    text.remove_prefix(close + 1);
  }
}

std::string data_named(std::string_view name, const Choices& choices) {
  struct Data {
    std::string_view name, at;  // `path` is relative to the user's data directory
    const char *given, *drawn;
  };
  constexpr Data known[] = {
      {"images", "cifar10", "cifar10(path=\"{}\")", "synthetic(size=32, channels=3, samples=20000, patterns=50)"},
      {"digits", "mnist", "mnist(path=\"{}\")", "synthetic(samples=20000, patterns=20)"},
      {"text", "tinyshakespeare/input.txt", "characters(path=\"{}\")", "synthetic(length=1000000)"}};
  if (name == "libsvm") {
    if (!choices.data.empty()) return choices.data;
    const auto path = choices.folder() / fmt::format("problem-{}.svm", choices.seed);
    if (!std::filesystem::exists(path)) write_file(path, problem(choices.seed));
    return path.string();
  }
  const std::filesystem::path folder = choices.data;
  const auto there = [&](const Data& data) { return !folder.empty() && exists(folder / data.at); };
  for (const Data& data : known) {
    if (data.name != name) continue;
    if (!folder.empty() && std::none_of(std::begin(known), std::end(known), there)) {
      fail("data: {} contains none of {}, {} and {}; omit --data to use synthetic images and text", choices.data,
           known[0].at, known[1].at, known[2].at);
    }
    return there(data) ? fmt::format(fmt::runtime(data.given), (folder / data.at).string()) : data.drawn;
  }
  return "";
}

Column column_of(const std::string& text) {
  const std::size_t equals = text.find(" = ");
  const std::string title = text.substr(0, equals);
  return {title, parse_formula(equals == std::string::npos ? title : text.substr(equals + 3))};
}

std::deque<Panel> panels_of(const Experiment& experiment, const Choices& choices) {
  std::deque<Panel> panels;
  std::vector<std::string> names = {"all"};
  for (const Part& part : experiment.parts) {
    const std::string name = part.keys.text("name");
    const std::string wanted = choices.part.empty() ? part.keys.text("default_variant") : choices.part;
    if (wanted.empty() || wanted == "all" || wanted == name) add_panels(part, choices, panels);
    names.push_back(name);
  }
  if (panels.empty())
    fail("{}: unknown variant '{}'{}", experiment.name, choices.part, suggestion(choices.part, names));
  return panels;
}

void add_row(Panel& panel, const Entries& keys) {
  panel.rows.push_back({keys.text("name")});
  Row& row = panel.rows.back();
  const Place place{&panel, panel.rows.size() - 1};
  row.steps = panel.steps;
  row.length = place.number("length", 1);
  row.usual = print(recipe_of(place));
  row.steps = std::lround(row.length * static_cast<double>(panel.steps));
  row.recipe = recipe_of(place);
}

std::vector<Claim> claims_of(const Panel& panel) {
  std::vector<Claim> all;
  if (const Entry* const orders = panel.part.keys.entry("ranking")) {
    within(*orders, [&] {
      for (const std::string& order : orders->items) all.push_back(claim_order(panel, order));
    });
  }
  // The hours reported in a paper follow from its hardware constants to within 3 %.
  const Formula hours = parse_formula("hours");
  for (Place place{&panel}; place.row < panel.rows.size(); ++place.row) {
    const double there = place.number("paper.hours"), here = hours(place);
    if (std::isnan(there * here)) continue;
    all.push_back({place.at()->name + ": hours on the paper's machine", here, 0.97 * there, 1.03 * there,
                   place.text("remark")});
  }
  for (const Entries& keys : panel.part.claims) add_claims(panel, keys, all);
  return all;
}

std::vector<Claim> foretell(Panel& panel) {
  panel.paper.add("model", 1, static_cast<std::size_t>(Place{&panel}.number("full.parameters", 0)));
  for (const Entries& keys : panel.part.rows) add_row(panel, keys);
  std::vector<Claim> claims = claims_of(panel);
  std::erase_if(claims, [](const Claim& claim) { return std::isnan(claim.measured); });
  return claims;
}

}  // namespace tacit::study
