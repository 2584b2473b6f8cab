#include "cli/reproduce.h"

#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

#include "cli/account.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "session/checkpoint.h"
#include "session/draft.h"
#include "session/json.h"
#include "runner/progress.h"
#include "runner/table.h"
#include "runner/tuning.h"

namespace tacit::cli {
namespace {

constexpr const char* foretold = "hours";  // the experiment that trains nothing

std::filesystem::path folder_of(const Output& output) {
  if (output.out.empty()) return fresh_folder("runs", output.name);
  if (output.force) study::Findings::forget(output.out);
  const bool stopped = study::Findings::left_in(output.out);
  return given_folder(output.out, output.force ? Earlier::write_over
                                  : stopped    ? Earlier::go_on
                                               : Earlier::respect);
}

std::string number_cell(double number) {
  return std::isinf(number) ? "never" : cell(number);
}

std::string expected(const study::Claim& claim) {
  if (claim.low == claim.high) return number_cell(claim.low);
  if (std::isinf(claim.high)) return fmt::format("at least {}", cell(claim.low));
  if (claim.low == 0 || std::isinf(claim.low)) return fmt::format("at most {}", cell(claim.high));
  return fmt::format("{} to {}", cell(claim.low), cell(claim.high));
}

void show_claims(const std::vector<study::Claim>& claims, nlohmann::ordered_json& result, Account& account) {
  Table table{{"claim", "measured", "expected", ""}, {}};
  result["claims"] = nlohmann::ordered_json::array();
  for (const study::Claim& claim : claims) {
    table.rows.push_back({claim.what, number_cell(claim.measured), expected(claim),
                          claim.holds() ? "as expected" : "not as expected"});
    nlohmann::ordered_json row = {{"claim", claim.what}};
    put(row, "measured", claim.measured);
    put(row, "low", claim.low);
    put(row, "high", claim.high);
    row["as_expected"] = claim.holds();
    if (!claim.remark.empty()) row["remark"] = claim.remark;
    result["claims"].push_back(row);
  }
  if (!claims.empty()) account.show(table);
  for (const study::Claim& claim : claims) {
    if (!claim.remark.empty()) account.say(fmt::format("{}: {}", claim.what, claim.remark));
  }
}

// What an experiment leaves beside its page.
struct Curves {
  Chart chart;
  std::string csv;
};
struct Results {
  std::filesystem::path folder;
  nlohmann::ordered_json document = {};
  std::string rows = "part,nodes,method,number,value\n";
  std::map<std::string, Curves> curves = {};  // by the name of their files

  void write() const {
    write_file(folder / "summary.json", text_of(document, 2) + '\n');
    write_file(folder / "rows.csv", rows);
    for (const auto& [name, one] : curves) {
      write_file(folder / (name + ".csv"), one.csv);
      write_file(folder / (name + ".svg"), svg(one.chart));
    }
  }
};

std::string name_of(const study::Panel& panel) {
  return panel.part.keys.text(panel.part.keys.contains("name") ? "name" : "title");
}

// One table or several: an empty column begins another. What is known of no row is left out; the paper's
// numbers stand beside the column of their name.
void show_rows(const study::Panel& panel, Results& results, Account& account) {
  const study::Entry* const said = panel.part.keys.entry("columns");
  std::vector<std::string> columns = {"steps", "loss", "+- = deviation(loss)", "accuracy", "time_s"};
  if (said != nullptr) columns = said->items;
  columns.emplace_back();
  nlohmann::ordered_json& rows = results.document["results"].back()["rows"];
  Table blank{{"method"}, {}};
  for (const study::Row& row : panel.rows) {
    blank.rows.push_back({row.name});
    rows.push_back({{"method", row.name}, {"recipe_toml", print(row.recipe)}});
  }
  Table table = blank;
  const auto add = [&](const std::string& header, const std::string& name, const study::Formula& number) {
    std::vector<double> numbers;
    for (study::Place at{&panel}; at.row < panel.rows.size(); ++at.row) numbers.push_back(number(at));
    if (std::all_of(numbers.begin(), numbers.end(), [](double one) { return std::isnan(one); })) return;
    table.header.push_back(header);
    for (std::size_t k = 0; k < numbers.size(); ++k) {
      table.rows[k].push_back(number_cell(numbers[k]));
      put(rows[k], name.c_str(), numbers[k]);
      results.rows += fmt::format("\"{}\",{},\"{}\",\"{}\",{}\n", name_of(panel), panel.nodes,
                                  panel.rows[k].name, name, csv_cell(numbers[k]));
    }
  };
  for (const std::string& text : columns) {
    if (text.empty()) {
      if (table.header.size() > 1) account.show(table);
      table = blank;
      continue;
    }
    const study::Column column = study::column_of(text);
    add(column.title, column.title, column.number);
    add("paper", "paper_" + column.title,
        [&](const study::Place& place) { return place.number("paper." + column.title); });
  }
}

// The picture shows the first seed. Parts that name the same file share it.
void draw(const study::Panel& panel, const std::string& title, Results& results) {
  constexpr std::size_t most = 400;  // samples of a run
  const study::Place place{&panel};
  const study::Column across = study::column_of(place.text("chart.x", "seconds = time_s"));
  const study::Column up = study::column_of(place.text("chart.y", "score"));
  Curves& curves = results.curves[place.text("chart.file", "curves")];
  if (curves.csv.empty()) {
    curves.chart = {title, across.title, up.title, place.find("chart.log") != nullptr, {}};
    curves.csv = "part,nodes,method,seed";
    for (const Field& field : fields()) curves.csv += fmt::format(",{}", field.name);
    curves.csv += '\n';
  }
  Panel drawn{fmt::format("{}, n = {}", name_of(panel), panel.nodes), {}};
  for (study::Place at = place; at.row < panel.rows.size(); ++at.row) {
    Series series{panel.rows[at.row].name, {}, {}};
    for (at.run = 0; at.run < panel.rows[at.row].runs.size(); ++at.run) {
      const std::span<const Sample> samples = at.samples();
      for (at.sample = 0; at.sample < samples.size();
           at.sample += std::max<std::size_t>(1, samples.size() / most)) {
        curves.csv += fmt::format("\"{}\",{},\"{}\",{}", name_of(panel), panel.nodes, series.name,
                                  panel.choices.seed + static_cast<long>(at.run));
        for (const Field& field : fields()) curves.csv += ',' + csv_cell(field.get(samples[at.sample]));
        curves.csv += '\n';
        if (at.run > 0) continue;
        series.x.push_back(across.number(at));
        series.y.push_back(up.number(at));
      }
    }
    drawn.series.push_back(std::move(series));
  }
  curves.chart.panels.push_back(std::move(drawn));
}

void show_panel(const study::Panel& panel, const std::string& title, Results& results, Account& account) {
  const std::string task = study::task_of({&panel});
  account.head(fmt::format("{}: {}, {} nodes, {} steps, {} trials", panel.part.keys.text("title"), task,
                           panel.nodes, panel.steps, panel.trials));
  results.document["results"].push_back({{"part", name_of(panel)},
                                         {"task", task},
                                         {"world", panel.world},
                                         {"nodes", panel.nodes},
                                         {"steps", panel.steps},
                                         {"trials", panel.trials}});
  show_rows(panel, results, account);
  show_claims(claims_of(panel), results.document["results"].back(), account);
  draw(panel, title, results);
  results.write();
}

// Of processor time, as far as networks take it, without evaluations.
double expected_hours(const std::deque<study::Panel>& panels) {
  double seconds = 0;
  for (const study::Panel& panel : panels) {
    const std::string grid = panel.part.keys.text("tune");
    const int tries = grid.empty() ? 0 : parse_grid(grid).count;
    for (const study::Row& row : panel.rows) {
      const double runs = row.length * static_cast<double>(panel.trials) + tries;
      seconds += runs * static_cast<double>(panel.steps) * panel.nodes * panel.step_s;
    }
  }
  return seconds / 3600;
}

// What claims come to without any training.
void foretell(const Output& output) {
  const auto folder = folder_of(output);
  Account account("The papers' times, foretold", output.json);
  nlohmann::ordered_json document;
  const study::Choices choices;
  for (const study::TravellingExperiment& one : study::travelling_experiments()) {
    const study::Experiment experiment = one.read();
    int nodes = 0;  // parts that differ in their data alone take as long
    for (study::Panel& panel : panels_of(experiment, choices)) {
      if (!panel.part.keys.contains("machine.compute_s") || panel.nodes == nodes) continue;
      nodes = panel.nodes;
      document["results"].push_back({{"experiment", one.name}, {"title", panel.part.keys.text("title")}});
      account.head(fmt::format("{}: {}", one.name, panel.part.keys.text("title")));
      show_claims(study::foretell(panel), document["results"].back(), account);
    }
  }
  account.finish(folder, document);
}

struct ReproduceFlags {
  Output output;
  study::Choices choices;
};

void add_flags(CLI::App* app, ReproduceFlags& flags) {
  study::Choices& choices = flags.choices;
  app->add_option("-n,--nodes", choices.nodes, "numbers of nodes; otherwise the experiment's own")
      ->delimiter(',')
      ->check(AtLeast(1));
  app->add_option("--trials", choices.trials, "repetitions; otherwise the experiment's own")
      ->check(AtLeast(1));
  app->add_option("--steps", choices.steps, "iterations; otherwise the experiment's own")->check(AtLeast(1));
  app->add_option("--seed", choices.seed, "of the data and the batches")
      ->capture_default_str()
      ->check(AtLeast(0));
  app->add_option(
      "--variant", choices.part,
      "a part of the experiment, or all; of figure1: ring (the figure itself), iid, grid, grid-iid, "
      "exponential or exponential-iid");
  app->add_option("--world", choices.world, "where nodes live; otherwise the experiment's own");
  app->add_option("--latency-us", choices.latency_us, "of modelled links")->capture_default_str();
  app->add_option("--gbit-per-s", choices.gbit_per_s, "of modelled links")->capture_default_str();
  app->add_option("--data", choices.data,
                  "of lupa: a LIBSVM file such as a9a; of experiments with networks: a folder with cifar10, "
                  "mnist and tinyshakespeare; otherwise data are generated");
  app->add_flag("--quick", choices.quick, "a tenth of the steps and one repetition, to see what it shows");
  app->add_flag("--full", choices.full,
                "networks at full size and for as long; says first how many hours it takes");
  app->add_option(
      "--out", flags.output.out,
      "folder to write to, where one that was stopped goes on; otherwise a fresh one under runs/");
  app->add_flag("--force", flags.output.force, "write over finished results in --out");
  app->add_flag("--json", flags.output.json, "one JSON document on standard output");
}

}  // namespace

void play_experiment(const study::Experiment& experiment, study::Choices choices, const Output& output) {
  require_one_process(output.name, choices.world.empty() ? "sim" : choices.world);
  Results results;
  choices.folder = [&] {
    return results.folder.empty() ? results.folder = folder_of(output) : results.folder;
  };
  Progress progress = Progress::of_many();
  choices.watcher = &progress;
  std::deque<study::Panel> panels = panels_of(experiment, choices);
  for (study::Panel& panel : panels) prepare(panel);
  study::Findings findings(choices.folder());
  choices.findings = &findings;
  for (study::Panel& panel : panels) measure(panel);
  if (const double hours = expected_hours(panels); hours > 0) {
    fmt::print(stderr, "{}: about {} of processor time for training, and some for evaluation\n", output.name,
               hours < 2 ? fmt::format("{:.1f} minutes", 60 * hours) : fmt::format("{:.0f} hours", hours));
  }
  Account account(experiment.title, output.json);
  for (study::Panel& panel : panels) {
    fmt::print(stderr, "{}, n = {}\n", panel.part.keys.text("title"), panel.nodes);
    play(panel, stop_flag());
    if (stop_flag().raised()) {
      return fmt::print(stderr, "stopped; the same command with --out {} goes on from here\n",
                        results.folder.string());
    }
    show_panel(panel, experiment.title, results, account);
  }
  const study::Panel& last = panels.back();
  if (const std::string notes = last.part.keys.text("notes"); !notes.empty()) account.say(notes);
  if (last.resized)
    account.say("the expected numbers belong to runs as long, on as many nodes, as the file says");
  for (const auto& [name, curves] : results.curves) account.draw(curves.chart);
  account.finish(results.folder, results.document);
  findings.keep();
}

Command reproduce_command(CLI::App& program) {
  CLI::App* app =
      program.add_subcommand("reproduce", "rerun an experiment of a paper beside the expected numbers");
  auto flags = std::make_shared<ReproduceFlags>();
  std::vector<std::string> names = {foretold};
  std::string help = "hours (the papers' times, foretold from a few constants of their machines)";
  for (const study::TravellingExperiment& one : study::travelling_experiments()) {
    names.emplace_back(one.name);
    help += fmt::format(", {} ({})", one.name, one.title());
  }
  app->add_option("what", flags->output.name, help)->required()->check(CLI::IsMember(names));
  add_flags(app, *flags);
  return {app, [flags] {
            if (flags->output.name == foretold) return foretell(flags->output);
            for (const study::TravellingExperiment& one : study::travelling_experiments()) {
              if (one.name == flags->output.name) play_experiment(one.read(), flags->choices, flags->output);
            }
          }};
}

}  // namespace tacit::cli
