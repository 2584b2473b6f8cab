#include "report/report.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>
#include <numbers>
#include <numeric>
#include <set>
#include <sstream>
#include <string_view>

#include "algorithms/topology/fixed.h"
#include "base/error.h"
#include "planner/analysis.h"
#include "runner/progress.h"
#include "runner/write_file.h"

namespace tacit {
namespace {

constexpr const char* megabytes = "MB sent";
constexpr std::size_t max_total_rows = 24000, max_rows_per_line = 2000;  // keeps a page below a few megabytes
constexpr std::size_t max_marks = 60;                                    // per line

// Returns whether `tacit launch` or `tacit trial` has logged a script's run.
bool is_script(const RunLog& run) {
  return run.backend.starts_with("tacit ");
}

struct PlotInfo {
  std::string_view field;
  const char* title;
  const char* help;
  bool may_be_log;
};

constexpr PlotInfo plot_infos[] = {
    {"train/loss", "Training loss", "Mean over nodes and over the batches since the previous log record",
     true},
    {"val/loss", "Validation loss", "Of the averaged model, or as a script has printed it", true},
    {"perplexity", "Validation perplexity", "Of the averaged model", true},
    {"val/accuracy", "Validation accuracy", "Of the averaged model, or as a script has printed it", false},
    {"val/mse", "Distance from the optimum", "Squared distance, mean over nodes", true},
    {"step time", "Step time", "Seconds, including all waits (moving average)", true},
    {"rounds", "Waiting for rounds", "Percent of the time (moving average)", false},
    {"collectives", "Waiting for the script's collectives", "Percent of the time (moving average)", false},
    {"stragglers", "Waiting for a slower site", "Percent of the time (moving average)", false},
    {"bandwidth", "Bandwidth", "Mbit/s sent (moving average)", false},
    {"comm/consensus_distance", "Consensus distance",
     "Mean squared distance of the nodes from their average (moving average)", true},
    {"comm/period", "Global averaging period", "In steps; dots mark schedule changes", false},
    {megabytes, "Data sent", "Megabytes, mean over nodes", false},
    {"perf/samples_per_sec", "Throughput", "Samples per second, summed over nodes (moving average)", false},
};

// Returns how much a cumulative column grows per unit of another, times `scale`. Empty if either is missing.
std::vector<double> slopes(const Line& line, const std::string& total, const std::string& per, double scale) {
  const Column *const y = line.column(total), *const x = line.column(per);
  if (y == nullptr || x == nullptr) return {};
  std::vector<double> result(x->mean.size(), unknown);
  for (std::size_t row = 1; row < result.size(); ++row)
    result[row] = scale * (y->mean[row] - y->mean[row - 1]) / (x->mean[row] - x->mean[row - 1]);
  apply_moving_average(result);
  return result;
}

// Adds the rates that show how a script spends its time.
void add_script_columns(Line& line) {
  std::vector<double> rounds = slopes(line, "comm/exposed_seconds", "time_s", 100);
  const std::vector<double> collectives = slopes(line, "comm/collectives_seconds", "time_s", 100);
  const std::vector<double> stragglers = slopes(line, "comm/straggler_seconds", "time_s", 100);
  for (const std::vector<double>* part : {&collectives, &stragglers}) {
    for (std::size_t row = 0; row < std::min(rounds.size(), part->size()); ++row) rounds[row] -= (*part)[row];
  }
  for (Column column : {Column{"step time", slopes(line, "time_s", "step", 1)}, Column{"rounds", rounds},
                        Column{"collectives", collectives}, Column{"stragglers", stragglers},
                        Column{"bandwidth", slopes(line, "comm/bytes", "time_s", 8e-6)}}) {
    for (double& value : column.mean) value = std::max(value, 0.0);  // the causes of waits are estimates
    if (!column.mean.empty()) line.columns.push_back(std::move(column));
  }
}

// Returns the plotted columns of a group, including derived ones.
Line plotted_line(const RunGroup& group, std::size_t limit) {
  std::vector<std::string_view> names = {"step", "time_s", "comm/bytes"};
  if (is_script(group.first()))
    names.insert(names.end(), {"comm/exposed_seconds", "comm/collectives_seconds", "comm/straggler_seconds"});
  for (const PlotInfo& item : plot_infos) names.push_back(item.field);
  // These metrics jump at every global average, which would draw a sawtooth.
  constexpr std::string_view smoothed[] = {"comm/consensus_distance", "perf/samples_per_sec"};
  Line line = aggregate_columns(group, names, limit, smoothed);
  if (is_script(group.first())) add_script_columns(line);
  for (Column& column : line.columns) {
    if (column.name == "comm/bytes") {
      column.name = megabytes;
      for (double& bytes : column.mean) bytes *= 1e-6;
      for (double& bytes : column.deviation) bytes *= 1e-6;
    }
    if (column.name != "comm/period") continue;
    std::replace(column.mean.begin(), column.mean.end(), 0.0, unknown);  // no averaging is scheduled
    column.deviation.clear();
  }
  if (const Column* loss = line.column("val/loss"); loss != nullptr && group.first().has_perplexity) {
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

// Returns whether a column has at most one value in all lines.
bool is_constant(const std::vector<Line>& lines, const std::string& name) {
  std::set<double> values;
  for (const Line& line : lines) {
    if (const Column* column = line.column(name))
      std::ranges::copy_if(column->mean, std::inserter(values, values.end()),
                           [](double value) { return std::isfinite(value); });
  }
  return values.size() <= 1;
}

// Returns marks for the period changes, evenly subsampled if there are too many.
std::vector<Mark> period_marks(const RunLog& run) {
  std::vector<Mark> marks;
  const std::size_t count = run.changes.size(), shown = std::min(count, max_marks);
  for (std::size_t k = 0; k < shown; ++k) {
    const PeriodChange& change = run.changes[k * count / shown];
    marks.push_back({static_cast<double>(change.step), static_cast<double>(change.to), describe(change)});
  }
  return marks;
}

std::string time_label(std::span<const RunGroup> groups) {
  const auto simulated = std::count_if(groups.begin(), groups.end(),
                                       [](const RunGroup& item) { return item.first().simulated_time; });
  if (simulated == 0) return "seconds";
  return static_cast<std::size_t>(simulated) == groups.size() ? "simulated seconds"
                                                              : "seconds (simulated for sim)";
}

struct TimePart {
  const char* style;
  const char* name;
  const char* field;
};

constexpr TimePart time_parts[] = {{"compute", "gradients", "perf/compute_seconds"},
                                   {"mixing", "optimizer, codecs, mixing", "perf/mixing_seconds"},
                                   {"waiting", "waiting", "comm/exposed_seconds"}};

constexpr double bars_width = 300, bars_height = 80, bars_baseline = 100;
constexpr std::size_t max_figures = 24;

// Returns NaN for a script's log, which has only the waiting time.
double total_seconds(const RunGroup& group) {
  double sum = 0;
  for (const TimePart& part : time_parts) sum += group.last(part.field).mean;
  return sum;
}

std::string bar_row(const RunGroup& group, double longest_s) {
  const double total_s = total_seconds(group);
  std::string bars, cells;
  for (const TimePart& part : time_parts) {
    const double seconds = group.last(part.field).mean;
    bars += fmt::format("<span class=\"{}\" style=\"width:{:.2f}%\"></span>", part.style,
                        100 * seconds / longest_s);
    cells += fmt::format("<td>{}</td>", format_cell(seconds, 3));
  }
  const double waited = group.last("comm/exposed_seconds").mean;
  return fmt::format(
      "<tr><th scope=\"row\" class=\"left\">{}<small>{}</small></th><td "
      "class=\"bar\">{}</td>{}<td>{}</td></tr>\n",
      escape_html(group.name), group.first().simulated_time ? "simulated" : "measured", bars, cells,
      total_s > 0 ? format_percent(waited / total_s) : "-");
}

// A node's working and waiting time per step, in milliseconds.
struct NodeStep {
  double work_ms, wait_ms;
};

std::vector<NodeStep> node_steps(const RankStats& stats) {
  std::vector<NodeStep> all;
  const double steps = stats.num_steps() / static_cast<double>(std::max<std::size_t>(1, stats.nodes.size()));
  if (!(steps > 0)) return all;
  for (const RankStats::NodeCounters& node : stats.nodes) {
    all.push_back({1e3 * (node.compute_s + node.mixing_s) / steps, 1e3 * node.wait_s / steps});
  }
  return all;
}

std::string describe_straggler(const std::vector<NodeStep>& nodes) {
  std::vector<std::size_t> order(nodes.size());
  std::iota(order.begin(), order.end(), 0);
  std::sort(order.begin(), order.end(), [&](auto a, auto b) { return nodes[a].work_ms < nodes[b].work_ms; });
  const double median_ms = nodes[order[order.size() / 2]].work_ms, worst_ms = nodes[order.back()].work_ms;
  if (worst_ms <= 1.1 * median_ms) return "No node works more than 10 % longer than the median.";
  return fmt::format("Rank {} is a straggler: it works {:.3g} ms per step, and the median is {:.3g} ms.",
                     order.back(), worst_ms, median_ms);
}

// Draws one stacked bar per node: working time below, waiting time above.
std::string node_bars(const std::vector<NodeStep>& nodes, double longest_ms) {
  const double slot_width = bars_width / static_cast<double>(nodes.size()),
               bar = std::min(slot_width * 0.8, 40.0);
  std::string work_path, wait_path;
  for (std::size_t k = 0; k < nodes.size(); ++k) {
    const double x = slot_width * (static_cast<double>(k) + 0.5) - bar / 2;
    const double work = bars_height * nodes[k].work_ms / longest_ms;
    const double wait = bars_height * nodes[k].wait_ms / longest_ms;
    work_path += fmt::format("M{:.1f} {:.0f}h{:.1f}v{:.1f}h-{:.1f}z", x, bars_baseline, bar, -work, bar);
    wait_path +=
        fmt::format("M{:.1f} {:.1f}h{:.1f}v{:.1f}h-{:.1f}z", x, bars_baseline - work, bar, -wait, bar);
  }
  return fmt::format("<path class=\"compute\" d=\"{}\"/><path class=\"waiting\" d=\"{}\"/>", work_path,
                     wait_path);
}

std::string node_figure(const RunGroup& group) {
  const std::vector<NodeStep> nodes = node_steps(group.first().rank_stats);
  double longest_ms = 0;
  for (const NodeStep& node : nodes) longest_ms = std::max(longest_ms, node.work_ms + node.wait_ms);
  if (nodes.size() < 2 || !(longest_ms > 0)) return "";
  const std::string name = escape_html(group.name), caption = describe_straggler(nodes);
  const double below = bars_baseline + 16;
  return fmt::format(
      "<figure><figcaption><h3>{0}</h3><p>{1}</p></figcaption><svg viewBox=\"0 0 {2} {3}\" role=\"img\" "
      "aria-label=\"{0}: {1}\">{4}<text class=\"tick\" y=\"12\">{5:.3g} ms per step</text>"
      "<text class=\"tick\" y=\"{6}\">rank 0</text>"
      "<text class=\"tick\" x=\"{2}\" y=\"{6}\" text-anchor=\"end\">rank {7}</text></svg></figure>\n",
      name, caption, bars_width, below + 4, node_bars(nodes, longest_ms), longest_ms, below,
      nodes.size() - 1);
}

std::string time_section(std::span<const RunGroup> groups) {
  double longest_s = 0;
  for (const RunGroup& group : groups) longest_s = std::fmax(longest_s, total_seconds(group));
  if (!(longest_s > 0)) return "";
  std::string legend, header, rows;
  for (const TimePart& part : time_parts) {
    legend += fmt::format("<span class=\"{}\"></span>{} ", part.style, part.name);
    header += fmt::format("<th scope=\"col\">{}</th>", part.name);
  }
  for (const RunGroup& group : groups) {
    if (!std::isnan(total_seconds(group))) rows += bar_row(group, longest_s);
  }
  return fmt::format(
      "<section><h2>Time breakdown</h2>\n<p class=\"key\">{}</p>\n"
      "<div class=\"wide\"><table><caption>Seconds, mean over nodes</caption><thead><tr>"
      "<th scope=\"col\" class=\"left\">method</th><th scope=\"col\" class=\"left\">relative to the "
      "slowest</th>"
      "{}<th scope=\"col\">waiting fraction</th></tr></thead><tbody>\n{}</tbody></table></div></section>\n",
      legend, header, rows);
}

// Returns one figure per group with the step time of each node, or "" without rank stats.
std::string node_section(std::span<const RunGroup> groups) {
  std::string figures;
  for (const RunGroup& group : groups.first(std::min(groups.size(), max_figures)))
    figures += node_figure(group);
  if (figures.empty()) return "";
  return "<section><h2>Step time per node</h2>\n<p class=\"key\"><span class=\"compute\"></span>working "
         "<span class=\"waiting\"></span>waiting</p>\n<div class=\"grid graphs\">" +
         figures + "</div></section>\n";
}

constexpr int max_drawn_nodes = 128, max_analyzed_nodes = 512;
constexpr long max_rounds = 16;
constexpr double side = 240, margin = 14;

struct Point {
  double x, y;
};

// Lays out grids and tori as rectangles and all other topologies as circles.
Point node_position(const std::string& topology, int node, int nodes) {
  const double extent = side - 2 * margin;
  if (topology.starts_with("grid") || topology.starts_with("torus")) {
    const topology::Rectangle sides(nodes);
    const double step = extent / std::max(sides.columns - 1, 1);
    const double top = side / 2 - step * (sides.rows - 1) / 2;
    const int row = node / sides.columns, column = node % sides.columns;
    return {margin + step * column, top + step * row};
  }
  const double angle = 2 * std::numbers::pi * node / nodes - std::numbers::pi / 2;
  return {side / 2 + extent / 2 * std::cos(angle), side / 2 + extent / 2 * std::sin(angle)};
}

// Returns the mean number of messages per round between each pair of nodes.
std::map<std::pair<int, int>, double> edge_frequencies(const Graph& graph, int nodes) {
  const long rounds = graph.period() > 0 ? std::min(graph.period(), max_rounds) : max_rounds;
  std::map<std::pair<int, int>, double> edges;
  Neighbors row;
  for (long round = 0; round < rounds; ++round) {
    for (int node = 0; node < nodes; ++node) {
      graph.at(round, node, row);
      for (const int from : row.from) edges[std::minmax(node, from)] += 1.0 / static_cast<double>(rounds);
    }
  }
  return edges;
}

std::string draw_graph(const std::string& topology, const Graph& graph, int nodes) {
  std::string out = fmt::format(
      "<svg viewBox=\"0 0 {0} {0}\" class=\"graph\" role=\"img\" aria-label=\"{1}, {2} nodes\">\n", side,
      escape_html(topology), nodes);
  for (const auto& [ends, frequency] : edge_frequencies(graph, nodes)) {
    const Point a = node_position(topology, ends.first, nodes),
                b = node_position(topology, ends.second, nodes);
    out += fmt::format("<path class=\"edge\" opacity=\"{:.2f}\" d=\"M{:.1f} {:.1f}L{:.1f} {:.1f}\"/>",
                       0.25 + 0.75 * std::min(1.0, frequency / 2), a.x, a.y, b.x, b.y);
  }
  const double radius = nodes > 40 ? 2.5 : 5;
  for (int node = 0; node < nodes; ++node) {
    const Point at = node_position(topology, node, nodes);
    out += fmt::format(
        "<circle class=\"node\" cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"{}\"><title>rank {}</title></circle>\n", at.x,
        at.y, radius, node);
  }
  return out + "</svg>";
}

// Draws a topology and describes its mixing rate. Returns "" if the topology cannot be built, for example
// because its file is missing.
std::string graph_figure(const std::string& topology, int nodes) {
  try {
    if (has_extension(parse_spec(topology))) return "";
    const auto graph = topologies().make(topology)->build(nodes);
    std::string caption = fmt::format("{} nodes", nodes);
    if (nodes <= max_analyzed_nodes) {
      const Analysis analysis = analyze(*graph, nodes);
      const std::string rounds =
          analysis.period > 1 ? fmt::format("its {} rounds leave", analysis.period) : "one round leaves";
      caption += fmt::format(
          "; β = {:.3g}: {} at most {:.3g} % of the disagreement. Each node sends {:.3g} message{} per step.",
          analysis.beta, rounds, 100 * analysis.beta, analysis.messages_per_step,
          analysis.messages_per_step == 1 ? "" : "s");
    }
    return fmt::format("<figure>{}<figcaption><h3>{}</h3><p>{}</p></figcaption></figure>\n",
                       nodes <= max_drawn_nodes ? draw_graph(topology, *graph, nodes) : "",
                       escape_html(topology), caption);
  } catch (const RuntimeError&) {
    return "";
  }
}

std::string detail_row(std::string_view name, std::string_view value) {
  if (value.empty()) return "";
  return fmt::format("<dt>{}</dt><dd>{}</dd>\n", escape_html(name), escape_html(value));
}

// A script has its own optimizer.
std::string recipe_of(const RunLog& run) {
  if (!is_script(run)) return run.recipe;
  std::istringstream lines(run.recipe);
  std::string recipe;
  for (std::string line; std::getline(lines, line);) {
    if (!line.starts_with("inner =")) recipe += line + '\n';
  }
  return recipe;
}

std::string details(const RunGroup& group) {
  const RunLog& run = group.first();
  std::vector<long> seeds;
  std::vector<std::string> directories;
  for (const RunLog* item : group.runs) {
    seeds.push_back(item->seed);
    directories.push_back(item->directory.string());
  }
  std::string out = fmt::format("<details><summary>{}</summary>\n<dl>\n", escape_html(group.name));
  if (!is_script(run)) out += detail_row("command", run.host_property("command"));
  out += detail_row("task", run.task) + detail_row("backend", run.backend) +
         detail_row("nodes", std::to_string(run.nodes));
  out += detail_row("steps", run.steps > 0 ? std::to_string(run.steps) : "") +
         detail_row(seeds.size() > 1 ? "seeds" : "seed", fmt::format("{}", fmt::join(seeds, ", ")));
  out +=
      detail_row("started", run.host_property("time")) + detail_row("version", run.host_property("version"));
  out += detail_row("compiler", run.host_property("compiler"));
  out += detail_row("machine", fmt::format("{}: {}, {} cores, {}", run.host_property("name"),
                                           run.host_property("processor"), run.host_property("cores"),
                                           run.host_property("system")));
  out += detail_row("directory", fmt::format("{}", fmt::join(directories, ", ")));
  return out + fmt::format("</dl>\n<pre>{}</pre></details>\n", escape_html(recipe_of(run)));
}

std::string reproduction_section(std::span<const RunGroup> groups) {
  std::string out =
      "<section><h2>Reproducing these runs</h2>\n<p>Save a recipe as <code>recipe.toml</code> and pass "
      "<code>--method recipe.toml</code>, with the task, backend and steps below.</p>\n";
  for (const RunGroup& group : groups) out += details(group);
  return out + "</section>\n";
}

// Returns the script's file or module, without its directory and arguments.
std::string script_name(const RunLog& run) {
  std::istringstream words(run.task);
  std::string word;
  while (words >> word && word == "-m") {
  }
  return std::filesystem::path(word).filename();
}

std::string report_title(std::span<const RunGroup> groups) {
  const RunLog& first = groups.front().first();
  const auto same = [&](auto field) {
    return std::ranges::all_of(groups,
                               [&](const RunGroup& group) { return group.first().*field == first.*field; });
  };
  if (is_script(first))
    return groups.size() == 1
               ? fmt::format("{} with {}", script_name(first), first.method.substr(0, first.method.find('(')))
               : script_name(first);
  std::string title = groups.size() == 1 ? groups.front().name : fmt::format("{} methods", groups.size());
  if (same(&RunLog::task)) title += " on " + first.task;
  if (same(&RunLog::nodes)) title += fmt::format(", {} nodes", first.nodes);
  return title;
}

struct ResultColumn {
  std::string_view field, name;
  double unit = 1;
};
constexpr ResultColumn result_columns[] = {{"val/loss", "loss"},
                                           {"val/accuracy", "accuracy"},
                                           {"train/loss", "training loss"},
                                           {"val/mse", "error"},
                                           {"step", "steps"},
                                           {"time_s", "total s"},
                                           {"comm/bytes", "MB sent", 1e-6},
                                           {"train/dropped", "dropped"}};

std::string result_table(std::span<const RunGroup> groups, const TimeToLoss& comparison) {
  const bool has_threshold = groups.size() > 1 && !std::isnan(comparison.threshold);
  Table table{{"method"}, {}};
  for (const RunGroup& group : groups) table.rows.push_back({group.name});
  if (has_threshold) {
    const std::string target =
        fmt::format("{} {:.3g}", comparison.field == "val/mse" ? "error" : "loss", comparison.threshold);
    table.header.insert(table.header.end(), {"s to " + target, "speedup to " + target});
    for (std::size_t k = 0; k < groups.size(); ++k) {
      const double speedup = comparison.speedup(k);
      table.rows[k].push_back(format_cell(comparison.seconds[k], 3));
      table.rows[k].push_back(std::isnan(speedup) ? "-" : fmt::format("{:.2f}x", speedup));
    }
  }
  for (const ResultColumn& column : result_columns) {
    const auto has = [&](const RunGroup& group) { return group.last(column.field).mean > 0; };
    if (std::ranges::none_of(groups, has)) continue;
    table.header.emplace_back(column.name);
    for (std::size_t k = 0; k < groups.size(); ++k) {
      const auto [mean, stddev] = groups[k].last(column.field);
      const bool is_integer = column.field == "step" && stddev == 0;
      table.rows[k].push_back(is_integer ? fmt::format("{:.0f}", mean)
                                         : format_cell(MeanStd{mean * column.unit, stddev * column.unit}));
    }
  }
  return html_table(table, "At the end of each run");
}

std::string caveats(std::span<const RunGroup> groups) {
  std::string items;
  const auto add = [&](const RunGroup& group, const std::string& text) {
    const std::string item =
        fmt::format("<li><strong>{}</strong> {}</li>\n", escape_html(group.name), escape_html(text));
    if (items.find(item) == std::string::npos) items += item;  // a job's sites have a log each
  };
  for (const RunGroup& group : groups) {
    for (const RunLog* run : group.runs) {
      if (const std::string text = run->caveat(); !text.empty()) add(group, text);
    }
    for (const std::string& warning : group.first().warnings) add(group, warning);
  }
  return items.empty() ? "" : "<ul class=\"caveats\">\n" + items + "</ul>\n";
}

std::string topology_section(std::span<const RunGroup> groups) {
  constexpr std::size_t limit = 12;
  std::set<std::pair<std::string, long>> seen;
  std::string figures;
  for (const RunGroup& group : groups) {
    const RunLog& run = group.first();
    if (run.topology.empty() || run.topology == "none" || run.nodes < 2 || seen.size() == limit) continue;
    if (!seen.emplace(run.topology, run.nodes).second) continue;
    figures += graph_figure(run.topology, static_cast<int>(std::min(run.nodes, 4096L)));
  }
  if (figures.empty()) return "";
  return "<section><h2>Topologies</h2>\n<div class=\"grid graphs\">" + figures + "</div></section>\n";
}

}  // namespace

ChartSet make_curves(std::span<const RunGroup> groups) {
  ChartSet charts;
  const std::size_t limit =
      std::min(max_rows_per_line, max_total_rows / std::max<std::size_t>(1, groups.size()));
  for (const RunGroup& group : groups) charts.lines.push_back(plotted_line(group, limit));
  charts.x_axes = {{"time_s", time_label(groups)}, {"step", "steps"}, {megabytes, "megabytes sent per node"}};
  if (groups.size() == 1) std::swap(charts.x_axes[0], charts.x_axes[1]);
  for (const PlotInfo& item : plot_infos) {
    const std::string name(item.field);
    const auto has = [&](const Line& line) { return line.column(name) != nullptr; };
    if (std::none_of(charts.lines.begin(), charts.lines.end(), has)) continue;
    // A script's page shows the bandwidth instead of the total.
    if (is_script(groups.front().first()) && (name == megabytes || is_constant(charts.lines, name))) continue;
    Plot plot{item.title, item.help, name, item.may_be_log && spans_decades(charts.lines, name), {}, {}};
    if (name == "comm/period") {
      for (const RunGroup& group : groups) plot.marks.push_back(period_marks(group.first()));
    }
    charts.plots.push_back(std::move(plot));
  }
  return charts;
}

Report make_report(std::span<const RunLog* const> runs, const std::string& headline) {
  const std::vector<RunGroup> groups = group_runs(runs);
  const TimeToLoss comparison = headline.empty() ? time_to_loss(groups) : TimeToLoss();
  const std::string title = report_title(groups);
  std::string body =
      fmt::format("<header><h1>{}</h1>\n<p class=\"lead\">{}</p></header>\n", escape_html(title),
                  escape_html(headline.empty() ? comparison.conclusion(groups) : headline));
  body += caveats(groups) + "<section><h2>Results</h2>\n" + result_table(groups, comparison) + "</section>\n";
  body += chart_section(make_curves(groups), "Curves") + time_section(groups) + node_section(groups) +
          topology_section(groups);
  return {title, body + reproduction_section(groups)};
}

void write_report(const std::vector<std::filesystem::path>& directories, const std::filesystem::path& file,
                  const std::string& headline) {
  std::vector<RunLogReader> readers(directories.begin(), directories.end());
  std::vector<const RunLog*> runs;
  for (RunLogReader& reader : readers) {
    reader.read_new_records();
    runs.push_back(&reader.log());
  }
  sort_by_start(runs);
  const Report report = make_report(runs, headline);
  write_file(file, html_page(report.title, report.body));
}

}  // namespace tacit
