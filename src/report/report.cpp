#include "report/report.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <deque>
#include <limits>
#include <map>
#include <numbers>
#include <numeric>
#include <set>
#include <string_view>

#include "base/error.h"
#include "report/entry.h"
#include "report/page.h"
#include "session/draft.h"
#include "topology/analysis.h"
#include "topology/fixed.h"

namespace tacit {
namespace {

constexpr const char* megabytes = "MB sent";
constexpr std::size_t rows_of_all = 24000, rows_of_one = 2000;  // keeps a page below a few megabytes
constexpr std::size_t most_marks = 60;                          // per line

struct Drawn {
  std::string_view field;
  const char* title;
  const char* help;
  bool may_be_log;
};

constexpr Drawn drawn[] = {
    {"train/loss", "Training loss", "Mean over nodes and over the batches since the previous log record", true},
    {"val/loss", "Loss of the averaged model", "On the evaluation set", true},
    {"perplexity", "Perplexity of the averaged model", "On the evaluation set", true},
    {"val/accuracy", "Accuracy of the averaged model", "On the evaluation set", false},
    {"val/mse", "Distance from the optimum", "Squared distance, mean over nodes", true},
    {"comm/consensus_distance", "Consensus distance", "Mean squared distance of the nodes from their average (moving average)", true},
    {"comm/period", "Global averaging period", "In steps; dots mark schedule changes",
     false},
    {megabytes, "Data sent", "Megabytes, mean over nodes", false},
    {"perf/samples_per_sec", "Throughput", "Samples per second, summed over nodes (moving average)", false},
};

void scale(std::vector<double>& numbers, double unit) {
  for (double& number : numbers) number *= unit;
}

// Returns the plotted columns of a group, including derived ones.
Line drawn_line(const Entry& entry, std::size_t most) {
  std::vector<std::string_view> names = {"step", "time_s", "comm/bytes"};
  for (const Drawn& one : drawn) names.push_back(one.field);
  // These metrics jump at every global average, which would draw a sawtooth.
  constexpr std::string_view smoothed[] = {"comm/consensus_distance", "perf/samples_per_sec"};
  Line line = line_of(entry, names, most, smoothed);
  for (Column& column : line.columns) {
    if (column.name == "comm/bytes") {
      column.name = megabytes;
      scale(column.mean, 1e-6);
      scale(column.deviation, 1e-6);
    }
    if (column.name != "comm/period") continue;
    for (double& period : column.mean) {
      if (period == 0) period = unknown;  // no averaging is scheduled
    }
    column.deviation.clear();
  }
  if (const Column* loss = line.column("val/loss"); loss != nullptr && entry.first().has_perplexity) {
    Column perplexity{"perplexity", {}, {}};
    for (const double value : loss->mean) perplexity.mean.push_back(std::exp(value));
    line.columns.push_back(std::move(perplexity));
  }
  return line;
}

// Returns whether a column spans too wide a range for a linear axis.
bool spans_decades(const std::vector<Line>& lines, const std::string& name) {
  double low = std::numeric_limits<double>::infinity(), high = 0;
  for (const Line& line : lines) {
    const Column* column = line.column(name);
    if (column == nullptr) continue;
    for (const double value : column->mean) {
      if (!(value > 0) || std::isinf(value)) continue;
      low = std::min(low, value);
      high = std::max(high, value);
    }
  }
  return high > 10 * low;
}

// Returns marks for the period changes, evenly subsampled if there are too many.
std::vector<Mark> marks_of(const Record& run) {
  std::vector<Mark> marks;
  const std::size_t count = run.changes.size(), shown = std::min(count, most_marks);
  for (std::size_t k = 0; k < shown; ++k) {
    const PeriodChange& change = run.changes[k * count / shown];
    marks.push_back({static_cast<double>(change.step), static_cast<double>(change.to), describe(change)});
  }
  return marks;
}

std::string time_label(std::span<const Entry> entries) {
  const auto modelled = std::count_if(entries.begin(), entries.end(),
                                      [](const Entry& one) { return one.first().modelled_time; });
  if (modelled == 0) return "seconds";
  return static_cast<std::size_t>(modelled) == entries.size() ? "simulated seconds"
                                                              : "seconds (simulated for sim)";
}

}  // namespace

Sheet curves_of(std::span<const Entry> entries) {
  Sheet sheet;
  const std::size_t most = std::min(rows_of_one, rows_of_all / std::max<std::size_t>(1, entries.size()));
  for (const Entry& entry : entries) sheet.lines.push_back(drawn_line(entry, most));
  sheet.across = {
      {"time_s", time_label(entries)}, {"step", "steps"}, {megabytes, "megabytes sent per node"}};
  if (entries.size() == 1) std::swap(sheet.across[0], sheet.across[1]);
  for (const Drawn& one : drawn) {
    const std::string name(one.field);
    const auto has = [&](const Line& line) { return line.column(name) != nullptr; };
    if (std::none_of(sheet.lines.begin(), sheet.lines.end(), has)) continue;
    Plot plot{one.title, one.help, name, one.may_be_log && spans_decades(sheet.lines, name), {}, {}};
    if (name == "comm/period") {
      for (const Entry& entry : entries) plot.marks.push_back(marks_of(entry.first()));
    }
    sheet.plots.push_back(std::move(plot));
  }
  return sheet;
}

namespace {

struct TimePart {
  const char* style;
  const char* name;
  const char* field;
};

constexpr TimePart time_parts[] = {{"compute", "gradients", "perf/compute_seconds"},
                                   {"mixing", "optimizer, codecs, mixing", "perf/mixing_seconds"},
                                   {"waiting", "waiting", "comm/exposed_seconds"}};

constexpr double bars_width = 300, bars_height = 80, bars_foot = 100;
constexpr std::size_t most_figures = 24;

double seconds_of(const Entry& entry) {
  double sum = 0;
  for (const TimePart& part : time_parts) {
    const double seconds = entry.last(part.field).mean;
    if (std::isfinite(seconds)) sum += seconds;
  }
  return sum;
}

std::string legend() {
  std::string out = "<p class=\"key\">";
  for (const TimePart& part : time_parts)
    out += fmt::format("<span class=\"{}\"></span>{} ", part.style, part.name);
  return out + "</p>\n";
}

std::string bar_row(const Entry& entry, double longest_s) {
  const double total_s = seconds_of(entry);
  std::string bars, cells;
  for (const TimePart& part : time_parts) {
    const double seconds = entry.last(part.field).mean;
    bars += fmt::format("<span class=\"{}\" style=\"width:{:.2f}%\"></span>", part.style,
                        std::isfinite(seconds) ? 100 * seconds / longest_s : 0);
    cells += fmt::format("<td>{}</td>", cell(seconds, 3));
  }
  const double waited = entry.last("comm/exposed_seconds").mean;
  return fmt::format(
      "<tr><th scope=\"row\" class=\"left\">{}<small>{}</small></th><td "
      "class=\"bar\">{}</td>{}<td>{}</td></tr>\n",
      escaped(entry.name), entry.first().modelled_time ? "simulated" : "measured", bars, cells,
      total_s > 0 ? percent(waited / total_s) : "-");
}

// A node's working and waiting time per step, in milliseconds.
struct NodeStep {
  double works_ms, waits_ms;
};

std::vector<NodeStep> node_steps(const Spent& spent) {
  std::vector<NodeStep> all;
  const double steps =
      spent.steps_taken() / static_cast<double>(std::max<std::size_t>(1, spent.nodes.size()));
  if (!(steps > 0)) return all;
  for (const Spent::Node& node : spent.nodes) {
    all.push_back({1e3 * (node.computed_s + node.mixed_s) / steps, 1e3 * node.waited_s / steps});
  }
  return all;
}

std::string slowest(const std::vector<NodeStep>& nodes) {
  std::vector<std::size_t> order(nodes.size());
  std::iota(order.begin(), order.end(), 0);
  std::sort(order.begin(), order.end(),
            [&](auto a, auto b) { return nodes[a].works_ms < nodes[b].works_ms; });
  const double median_ms = nodes[order[order.size() / 2]].works_ms, worst_ms = nodes[order.back()].works_ms;
  if (worst_ms <= 1.1 * median_ms) return "No node works more than 10 % longer than the median.";
  return fmt::format("Rank {} is a straggler: it works {:.3g} ms per step, and the median is {:.3g} ms.", order.back(),
                     worst_ms, median_ms);
}

// Draws one stacked bar per node: working time below, waiting time above.
std::string node_bars(const std::vector<NodeStep>& nodes, double longest_ms) {
  const double wide = bars_width / static_cast<double>(nodes.size()), bar = std::min(wide * 0.8, 40.0);
  std::string works, waits;
  for (std::size_t k = 0; k < nodes.size(); ++k) {
    const double x = wide * (static_cast<double>(k) + 0.5) - bar / 2;
    const double work = bars_height * nodes[k].works_ms / longest_ms;
    const double wait = bars_height * nodes[k].waits_ms / longest_ms;
    works += fmt::format("M{:.1f} {:.0f}h{:.1f}v{:.1f}h-{:.1f}z", x, bars_foot, bar, -work, bar);
    waits += fmt::format("M{:.1f} {:.1f}h{:.1f}v{:.1f}h-{:.1f}z", x, bars_foot - work, bar, -wait, bar);
  }
  return fmt::format("<path class=\"compute\" d=\"{}\"/><path class=\"waiting\" d=\"{}\"/>", works, waits);
}

std::string node_figure(const Entry& entry) {
  const std::vector<NodeStep> nodes = node_steps(entry.first().spent);
  double longest_ms = 0;
  for (const NodeStep& node : nodes) longest_ms = std::max(longest_ms, node.works_ms + node.waits_ms);
  if (nodes.size() < 2 || !(longest_ms > 0)) return "";
  const std::string name = escaped(entry.name), words = slowest(nodes);
  const double below = bars_foot + 16;
  return fmt::format(
      "<figure><figcaption><h3>{0}</h3><p>{1}</p></figcaption><svg viewBox=\"0 0 {2} {3}\" role=\"img\" " "aria-label=\"{0}: {1}\">{4}<text class=\"tick\" y=\"12\">{5:.3g} ms per step</text>" "<text class=\"tick\" y=\"{6}\">rank 0</text>" "<text class=\"tick\" x=\"{2}\" y=\"{6}\" text-anchor=\"end\">rank {7}</text></svg></figure>\n",
      name, words, bars_width, below + 4, node_bars(nodes, longest_ms), longest_ms, below, nodes.size() - 1);
}

}  // namespace

std::string time_section(std::span<const Entry> entries) {
  double longest_s = 0;
  for (const Entry& entry : entries) longest_s = std::max(longest_s, seconds_of(entry));
  if (!(longest_s > 0)) return "";
  std::string out = "<section><h2>Time breakdown</h2>\n" + legend() +
                    "<div class=\"wide\"><table><caption>Seconds, mean over nodes</caption><thead><tr>" "<th scope=\"col\" class=\"left\">method</th>" "<th scope=\"col\" class=\"left\">relative to the slowest</th>";
  for (const TimePart& part : time_parts) out += fmt::format("<th scope=\"col\">{}</th>", part.name);
  out += "<th scope=\"col\">waiting fraction</th></tr></thead><tbody>\n";
  for (const Entry& entry : entries) out += bar_row(entry, longest_s);
  return out + "</tbody></table></div></section>\n";
}

std::string node_section(std::span<const Entry> entries) {
  std::string figures;
  for (const Entry& entry : entries.first(std::min(entries.size(), most_figures)))
    figures += node_figure(entry);
  if (figures.empty()) return "";
  return "<section><h2>Step time per node</h2>\n<p class=\"key\"><span class=\"compute\"></span>working " "<span class=\"waiting\"></span>waiting</p>\n<div class=\"grid graphs\">" +
         figures + "</div></section>\n";
}

namespace {

constexpr int most_drawn = 128, most_analysed = 512;
constexpr long most_rounds = 16;
constexpr double side = 240, margin = 14;

struct Point {
  double x, y;
};

// Lays out grids and tori as rectangles and all other topologies as circles.
Point place_of(const std::string& topology, int node, int nodes) {
  const double room = side - 2 * margin;
  if (topology.starts_with("grid") || topology.starts_with("torus")) {
    const topology::Rectangle sides(nodes);
    const double step = room / std::max(sides.columns - 1, 1);
    const double top = side / 2 - step * (sides.rows - 1) / 2;
    const int row = node / sides.columns, column = node % sides.columns;
    return {margin + step * column, top + step * row};
  }
  const double angle = 2 * std::numbers::pi * node / nodes - std::numbers::pi / 2;
  return {side / 2 + room / 2 * std::cos(angle), side / 2 + room / 2 * std::sin(angle)};
}

// Returns the mean number of messages per round between each pair of nodes.
std::map<std::pair<int, int>, double> edges_of(const Graph& graph, int nodes) {
  const long rounds = graph.period() > 0 ? std::min(graph.period(), most_rounds) : most_rounds;
  std::map<std::pair<int, int>, double> edges;
  Neighbours row;
  for (long round = 0; round < rounds; ++round) {
    for (int node = 0; node < nodes; ++node) {
      graph.at(round, node, row);
      for (const int from : row.from) edges[std::minmax(node, from)] += 1.0 / static_cast<double>(rounds);
    }
  }
  return edges;
}

std::string drawing(const std::string& topology, const Graph& graph, int nodes) {
  std::string out = fmt::format(
      "<svg viewBox=\"0 0 {0} {0}\" class=\"graph\" role=\"img\" aria-label=\"{1}, {2} nodes\">\n", side,
      escaped(topology), nodes);
  for (const auto& [ends, share] : edges_of(graph, nodes)) {
    const Point a = place_of(topology, ends.first, nodes), b = place_of(topology, ends.second, nodes);
    out += fmt::format("<path class=\"edge\" opacity=\"{:.2f}\" d=\"M{:.1f} {:.1f}L{:.1f} {:.1f}\"/>",
                       0.25 + 0.75 * std::min(1.0, share / 2), a.x, a.y, b.x, b.y);
  }
  const double radius = nodes > 40 ? 2.5 : 5;
  for (int node = 0; node < nodes; ++node) {
    const Point at = place_of(topology, node, nodes);
    out += fmt::format(
        "<circle class=\"node\" cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"{}\"><title>rank {}</title></circle>\n", at.x,
        at.y, radius, node);
  }
  return out + "</svg>";
}

}  // namespace

std::string graph_figure(const std::string& topology, int nodes) {
  try {
    const auto graph = topologies().make(topology)->on(nodes);
    std::string words = fmt::format("{} nodes", nodes);
    if (nodes <= most_analysed) {
      const Analysis analysis = analyse(*graph, nodes);
      const std::string rounds =
          analysis.period > 1 ? fmt::format("its {} rounds leave", analysis.period) : "one round leaves";
      words += fmt::format(
          "; β = {:.3g}: {} at most {:.3g} % of the disagreement. Each node sends {:.3g} message{} per step.",
          analysis.beta, rounds, 100 * analysis.beta, analysis.messages_per_step,
          analysis.messages_per_step == 1 ? "" : "s");
    }
    return fmt::format("<figure>{}<figcaption><h3>{}</h3><p>{}</p></figcaption></figure>\n",
                       nodes <= most_drawn ? drawing(topology, *graph, nodes) : "", escaped(topology), words);
  } catch (const Error&) {
    return "";
  }
}

namespace {

std::string row(std::string_view name, std::string_view value) {
  if (value.empty()) return "";
  return fmt::format("<dt>{}</dt><dd>{}</dd>\n", escaped(name), escaped(value));
}

std::string details(const Entry& entry) {
  const Record& run = entry.first();
  std::vector<long> seeds;
  std::vector<std::string> folders;
  for (const Record* one : entry.runs) {
    seeds.push_back(one->seed);
    folders.push_back(one->folder.string());
  }
  std::string out = fmt::format("<details><summary>{}</summary>\n<dl>\n", escaped(entry.name));
  out += row("command", run.about("command"));
  out += row("task", run.task) + row("backend", run.world) + row("nodes", std::to_string(run.nodes));
  out += row("steps", std::to_string(run.steps)) +
         row(seeds.size() > 1 ? "seeds" : "seed", fmt::format("{}", fmt::join(seeds, ", ")));
  out += row("started", run.about("time")) + row("version", run.about("version"));
  out += row("compiler", run.about("compiler"));
  out += row("machine", fmt::format("{}: {}, {} cores, {}", run.about("name"), run.about("processor"),
                                    run.about("cores"), run.about("system")));
  out += row("directory", fmt::format("{}", fmt::join(folders, ", ")));
  return out + fmt::format("</dl>\n<pre>{}</pre></details>\n", escaped(run.recipe));
}

}  // namespace

std::string again_section(std::span<const Entry> entries) {
  std::string out =
      "<section><h2>Reproducing these runs</h2>\n<p>Save a recipe as <code>recipe.toml</code> and run " "<code>tacit run --method recipe.toml</code> with the task, backend and steps below.</p>\n";
  for (const Entry& entry : entries) out += details(entry);
  return out + "</section>\n";
}

namespace {

std::string title_of(std::span<const Entry> entries) {
  const Record& first = entries.front().first();
  const auto same = [&](const auto& get) {
    return std::all_of(entries.begin(), entries.end(),
                       [&](const Entry& one) { return get(one.first()) == get(first); });
  };
  std::string title = entries.size() == 1 ? entries.front().name : fmt::format("{} methods", entries.size());
  if (same([](const Record& run) { return run.task; })) title += " on " + first.task;
  if (same([](const Record& run) { return run.nodes; })) title += fmt::format(", {} nodes", first.nodes);
  return title;
}

std::string result_table(std::span<const Entry> entries, const Race& race) {
  const bool races = entries.size() > 1 && !std::isnan(race.level);
  Table table{{"method"}, {}};
  if (races) {
    const std::string target = fmt::format("{} {:.3g}", race.field == "val/mse" ? "error" : "loss", race.level);
    table.header.push_back("s to " + target);
    table.header.push_back("speedup to " + target);
  }
  struct Shown {
    const char* field;
    const char* name;
    double unit;
  };
  constexpr Shown shown[] = {{"val/loss", "loss", 1},        {"val/accuracy", "accuracy", 1},
                             {"val/mse", "error", 1},        {"step", "steps", 1},
                             {"time_s", "total s", 1},      {"comm/bytes", "MB sent", 1e-6},
                             {"train/dropped", "dropped", 1}};
  std::vector<Shown> columns;
  for (const Shown& one : shown) {
    const auto has = [&](const Entry& entry) { return entry.last(one.field).mean > 0; };
    if (std::any_of(entries.begin(), entries.end(), has)) columns.push_back(one);
  }
  for (const Shown& one : columns) table.header.emplace_back(one.name);
  for (std::size_t k = 0; k < entries.size(); ++k) {
    std::vector<std::string> row = {entries[k].name};
    if (races) {
      row.push_back(cell(race.seconds[k], 3));
      row.push_back(std::isnan(race.speed_up(k)) ? "-" : fmt::format("{:.2f}x", race.speed_up(k)));
    }
    for (const Shown& one : columns) {
      const Spread last = entries[k].last(one.field);
      const bool whole = std::string_view(one.field) == "step" && last.deviation == 0;
      row.push_back(whole ? fmt::format("{:.0f}", last.mean)
                          : cell(Spread{last.mean * one.unit, last.deviation * one.unit}));
    }
    table.rows.push_back(std::move(row));
  }
  return html_table(table, "At the end of each run");
}

std::string caveats(std::span<const Entry> entries) {
  std::string items;
  const auto add = [&](const Entry& entry, const std::string& text) {
    items += fmt::format("<li><strong>{}</strong> {}</li>\n", escaped(entry.name), escaped(text));
  };
  for (const Entry& entry : entries) {
    for (const Record* run : entry.runs) {
      if (const std::string text = run->caveat(); !text.empty()) add(entry, text);
    }
    for (const std::string& warning : entry.first().warnings) add(entry, warning);
  }
  return items.empty() ? "" : "<ul class=\"caveats\">\n" + items + "</ul>\n";
}

std::string graphs(std::span<const Entry> entries) {
  constexpr std::size_t most = 12;
  std::set<std::pair<std::string, long>> seen;
  std::string figures;
  for (const Entry& entry : entries) {
    const Record& run = entry.first();
    if (run.topology.empty() || run.topology == "none" || run.nodes < 2 || seen.size() == most) continue;
    if (!seen.emplace(run.topology, run.nodes).second) continue;
    figures += graph_figure(run.topology, static_cast<int>(std::min(run.nodes, 4096L)));
  }
  if (figures.empty()) return "";
  return "<section><h2>Topologies</h2>\n<div class=\"grid graphs\">" + figures + "</div></section>\n";
}

}  // namespace

Report report_on(std::span<const Record* const> runs) {
  const std::vector<Entry> entries = entries_of(runs);
  const Race race = race_of(entries);
  const std::string title = title_of(entries);
  std::string body = fmt::format("<header><h1>{}</h1>\n<p class=\"lead\">{}</p></header>\n", escaped(title),
                                 escaped(race.finding(entries)));
  body += caveats(entries) + "<section><h2>Results</h2>\n" + result_table(entries, race) + "</section>\n";
  body += chart_section(curves_of(entries), "Curves") + time_section(entries) + node_section(entries) +
          graphs(entries);
  return {title, body + again_section(entries)};
}

void write_report(const std::vector<std::filesystem::path>& folders, const std::filesystem::path& file) {
  std::deque<RunFile> files;
  std::vector<const Record*> runs;
  for (const auto& folder : folders) {
    files.emplace_back(folder);
    files.back().read_on();
    runs.push_back(&files.back().record());
  }
  sort_by_start(runs);
  const Report report = report_on(runs);
  write_file(file, html_page(report.title, report.body));
}

}  // namespace tacit
