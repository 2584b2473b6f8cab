#include "report/entry.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <limits>
#include <map>

namespace tacit {
namespace {

// Returns a key that identifies a run's configuration except for its seed.
std::string kind_of(const Record& run) {
  std::string recipe = run.recipe;
  const std::size_t from = recipe.find("\nseed");
  if (from != std::string::npos) recipe.erase(from, recipe.find('\n', from + 1) - from);
  return fmt::format("{}\n{}\n{}\n{}\n{}\n{}", run.method, run.task, run.world, run.nodes, run.steps, recipe);
}

// Disambiguates equal names by appending the setting in which the groups differ.
void name_apart(std::vector<Entry>& entries) {
  std::map<std::string, std::vector<Entry*>> named;
  for (Entry& entry : entries) named[entry.name].push_back(&entry);
  const std::function<std::string(const Record&)> sources[] = {
      [](const Record& run) { return fmt::format("{} nodes", run.nodes); },
      [](const Record& run) { return run.world; },
      [](const Record& run) { return run.task; },
      [](const Record& run) { return fmt::format("{} steps", run.steps); },
      [](const Record& run) { return run.folder.filename().string(); },
  };
  for (const auto& [name, same] : named) {
    if (same.size() == 1) continue;
    for (const auto& source : sources) {
      std::map<std::string, int> count;
      for (const Entry* entry : same) ++count[source(entry->first())];
      if (count.size() < same.size() && &source != std::end(sources) - 1) continue;
      for (Entry* entry : same) entry->name += fmt::format(" ({})", source(entry->first()));
      break;
    }
  }
}

// Returns, for each step that all runs logged, its row index in each run.
std::vector<std::vector<std::size_t>> common_rows(const Entry& entry) {
  std::vector<std::vector<std::size_t>> rows;
  std::vector<std::size_t> at(entry.runs.size());
  for (const double step : entry.first().column("step")) {
    bool everywhere = true;
    for (std::size_t k = 0; k < at.size(); ++k) {
      const std::vector<double>& steps = entry.runs[k]->column("step");
      while (at[k] < steps.size() && steps[at[k]] < step) ++at[k];
      everywhere = everywhere && at[k] < steps.size() && steps[at[k]] == step;
    }
    if (everywhere) rows.push_back(at);
  }
  return rows;
}

Column column_of(const Entry& entry, std::string_view name,
                 const std::vector<std::vector<std::size_t>>& rows) {
  Column column{std::string(name), {}, {}};
  std::vector<const std::vector<double>*> all;
  for (const Record* run : entry.runs) all.push_back(&run->column(name));
  std::vector<double> values(entry.runs.size());
  for (const auto& row : rows) {
    for (std::size_t k = 0; k < values.size(); ++k) values[k] = all[k]->empty() ? unknown : (*all[k])[row[k]];
    const Spread over_runs = spread_of(values);
    column.mean.push_back(over_runs.mean);
    if (values.size() > 1) column.deviation.push_back(over_runs.deviation);
  }
  return column;
}

std::vector<double> picked(const std::vector<double>& all, const std::vector<std::size_t>& rows) {
  std::vector<double> some;
  if (all.empty()) return some;
  for (const std::size_t row : rows) some.push_back(all[row]);
  return some;
}

}  // namespace

Spread Entry::last(std::string_view field) const {
  std::vector<double> values;
  for (const Record* run : runs) values.push_back(run->last(field));
  return spread_of(values);
}

std::vector<Entry> entries_of(std::span<const Record* const> runs) {
  std::vector<Entry> entries;
  std::map<std::string, std::size_t> places;
  for (const Record* run : runs) {
    const auto [place, fresh] = places.try_emplace(kind_of(*run), entries.size());
    if (fresh) entries.push_back({run->method.empty() ? "run" : run->method, {}});
    entries[place->second].runs.push_back(run);
  }
  name_apart(entries);
  return entries;
}

Line line_of(const Entry& entry, std::span<const std::string_view> names, std::size_t most,
             std::span<const std::string_view> smoothed) {
  Line line{entry.name, {}};
  const auto rows = common_rows(entry);
  for (const std::string_view name : names) {
    Column column = column_of(entry, name, rows);
    if (std::find(smoothed.begin(), smoothed.end(), name) != smoothed.end()) {
      apply_moving_average(column.mean);
      apply_moving_average(column.deviation);
    }
    const auto known = [](double value) { return std::isfinite(value); };
    if (std::any_of(column.mean.begin(), column.mean.end(), known)) line.columns.push_back(std::move(column));
  }
  std::vector<const std::vector<double>*> means;
  for (const Column& column : line.columns) means.push_back(&column.mean);
  const auto kept = telling_rows(means, most);
  if (kept.size() == rows.size()) return line;
  for (Column& column : line.columns) {
    column.mean = picked(column.mean, kept);
    column.deviation = picked(column.deviation, kept);
  }
  return line;
}

namespace {

constexpr double worth_it = 1.05;  // smaller speedups are within run-to-run noise

// Losses of different tasks are not comparable, and neither are simulated and measured times.
bool comparable(std::span<const Entry> entries) {
  return std::all_of(entries.begin(), entries.end(), [&](const Entry& entry) {
    const Record &one = entry.first(), &first = entries.front().first();
    return one.task == first.task && one.nodes == first.nodes && one.modelled_time == first.modelled_time;
  });
}

std::string field_of_all(std::span<const Entry> entries) {
  if (!comparable(entries)) return "";
  for (const char* name : {"val/mse", "val/loss", "train/loss"}) {
    const bool all = std::all_of(entries.begin(), entries.end(),
                                 [&](const Entry& entry) { return !entry.first().column(name).empty(); });
    if (all) return name;
  }
  return "";
}

// Returns the time at which the mean curve first reaches the threshold, interpolating linearly.
double reaches(const Line& line, const std::string& field, double level) {
  const std::vector<double>& time = line.column("time_s")->mean;
  const std::vector<double>& loss = line.column(field)->mean;
  std::size_t before = loss.size();
  for (std::size_t k = 0; k < loss.size(); ++k) {
    if (!std::isfinite(loss[k])) continue;
    if (loss[k] > level) {
      before = k;
      continue;
    }
    if (before == loss.size()) return time[k];
    return time[before] + (time[k] - time[before]) * (loss[before] - level) / (loss[before] - loss[k]);
  }
  return unknown;
}

// Rounds up to three significant digits so that the displayed threshold is the one used.
double rounded_up(double level) {
  const double unit = std::pow(10.0, std::floor(std::log10(level)) - 2);
  return std::ceil(level / unit) * unit;
}

}  // namespace

Race race_of(std::span<const Entry> entries) {
  Race race{field_of_all(entries), unknown, std::vector<double>(entries.size(), unknown), 0};
  if (race.field.empty()) return race;
  std::vector<Line> lines;
  double level = 0;
  for (const Entry& entry : entries) {
    const std::string_view names[] = {"time_s", race.field};
    lines.push_back(line_of(entry, names, std::numeric_limits<std::size_t>::max()));
    if (lines.back().column(race.field) == nullptr || lines.back().column("time_s") == nullptr) return race;
    double first = unknown, least = std::numeric_limits<double>::infinity();
    for (const double loss : lines.back().column(race.field)->mean) {
      if (std::isfinite(loss) && std::isnan(first)) first = loss;
      if (std::isfinite(loss)) least = std::min(least, loss);
    }
    if (least < 0.9 * first) level = std::max(level, least);
  }
  if (!(level > 0)) return race;
  race.level = rounded_up(level * 1.01);  // the last percent is noise
  for (std::size_t k = 0; k < lines.size(); ++k) race.seconds[k] = reaches(lines[k], race.field, race.level);
  const auto base = std::find_if(entries.begin(), entries.end(),
                                 [](const Entry& entry) { return entry.first().method == "parallel"; });
  if (base != entries.end()) race.base = static_cast<std::size_t>(base - entries.begin());
  return race;
}

std::string Race::finding(std::span<const Entry> entries) const {
  if (entries.size() < 2 || std::isnan(level) || std::isnan(seconds[base])) return "";
  std::size_t best = base;
  for (std::size_t k = 0; k < seconds.size(); ++k) {
    if (seconds[k] < seconds[best]) best = k;
  }
  const char* what = field == "val/mse" ? "an error" : "a loss";
  if (speed_up(best) < worth_it) {
    const bool all_talk = entries[base].first().method == "parallel";
    return fmt::format("No method reaches {} of {:.3g} more than 5 % sooner than {} ({:.3g} s){}.", what, level,
                       entries[base].name, seconds[base],
                       all_talk ? ": reducing communication does not help here" : "");
  }
  return fmt::format("{} is the first to reach {} of {:.3g}: in {:.3g} s, {:.2f} times as fast as {}.",
                     entries[best].name, what, level, seconds[best], speed_up(best), entries[base].name);
}

}  // namespace tacit
