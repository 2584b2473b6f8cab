// Experiments: files of rows that are trained alike, and of what is expected of them.
#pragma once

#include <deque>
#include <filesystem>
#include <limits>
#include <map>

#include "runner/run.h"
#include "study/findings.h"
#include "study/formula.h"

namespace tacit::study {

// What stands behind a key: a text, or a list of them.
struct Entry {
  std::vector<std::string> items;
  std::string place;  // file and line, for errors
};

// Keys of a table. Those of tables within it are joined by a dot: paper.hours.
struct Entries : std::map<std::string, Entry, std::less<>> {
  // Null where it is not there.
  [[nodiscard]] const Entry* entry(std::string_view key) const;
  // Its text, or nothing.
  [[nodiscard]] std::string text(std::string_view key) const;
};

// Rows on one task. What the file says for all parts is in each of them.
struct Part {
  Entries keys;
  std::vector<Entries> rows, claims;
};

struct Experiment {
  std::string name, title;
  std::vector<Part> parts;
};

// Throws Error for keys that do not exist.
Experiment parse_experiment(std::string_view toml, const std::string& origin);
// Whether a file has rows, which a recipe never has.
bool is_experiment(const std::string& path);

// An error that says where in a file it lies.
class PlacedError : public Error {
 public:
  using Error::Error;
};

// Says of errors where they lie.
template <class Work>
auto within(const Entry& entry, const Work& work) {
  try {
    return work();
  } catch (const PlacedError&) {
    throw;
  } catch (const Error& error) {
    throw PlacedError(entry.place + ": " + error.what());
  }
}

// The files of experiments/, which travel with the program. Each begins with its title.
struct TravellingExperiment {
  std::string_view name, text;

  [[nodiscard]] std::string_view title() const {
    const std::size_t begin = text.find('"') + 1;
    return text.substr(begin, text.find('"', begin) - begin);
  }
  [[nodiscard]] Experiment read() const { return parse_experiment(text, std::string(name)); }
};
std::span<const TravellingExperiment> travelling_experiments();

// What whoever plays an experiment chooses. What is empty or 0 is as the file says.
struct Choices {
  std::vector<int> nodes = {};
  long trials = 0, steps = 0, seed = 0;
  std::string part = {}, world = {}, data = {};
  double latency_us = 25, gbit_per_s = 1;
  bool full = false;                                   // networks as large as the paper's
  bool quick = false;                                  // a tenth of the steps, one trial
  std::function<std::filesystem::path()> folder = {};  // for data that are generated
  Findings* findings = nullptr;                        // of the same experiment, stopped before
  Sink* watcher = nullptr;                             // of every run that is kept
};

struct Run {
  std::vector<Sample> samples = {};
  double reached_s = unknown;      // by the world's clock, where the file says until when
  std::vector<Agreed> heard = {};  // at global averages, where the file asks for spreads
};

struct Row {
  std::string name;
  double length = 1;  // steps, times those of the others
  long steps = 0;
  Recipe recipe = {};
  std::string usual = {};  // the recipe for the usual length: rows that share it share a rate
  double rate = unknown;   // what was best of the grid
  double parameters = unknown, message_bytes = unknown;  // of the model; of a gradient
  std::vector<Run> runs = {};
};

// A part on so many nodes.
struct Panel {
  const Part& part;
  const Choices& choices;
  const Panel* before;  // null: the first
  int nodes = 1;
  long trials = 1, steps = 0;
  bool resized = false;    // not as large as the file says
  std::string world = {};  // as spelled
  double step_s = 0;       // of a network, as measured here
  bool by_accuracy = false;
  Layout paper = {};  // of the network in the paper
  std::vector<Row> rows = {};
};

// Where a formula is read: a row at a sample of one run, or on average over all.
struct Place {
  static constexpr std::size_t none = std::string::npos, all = none, last = none;

  const Panel* panel;
  std::size_t row = 0, run = all, sample = last;

  // Null where it has not been played.
  [[nodiscard]] const Row* at() const { return row < panel->rows.size() ? &panel->rows[row] : nullptr; }
  // Of its run, or of the first.
  [[nodiscard]] std::span<const Sample> samples() const;
  // Means over the runs that it stands for; unknown where nothing has run.
  [[nodiscard]] double mean(const std::function<double(const Run&)>& get) const;
  [[nodiscard]] double sampled(double (*get)(const Sample&)) const;
  // The same run at the end of another row: one of this name, "first", or the "twin" that the row names.
  // "PART: ROW" is one of the first panel of that part, and its ROW may be "same".
  [[nodiscard]] Place in(const std::string& name) const;

  // What the row says of a key, or else its part; null where neither does.
  [[nodiscard]] const Entry* find(std::string_view key) const;
  [[nodiscard]] std::string text(std::string_view key, const char* fallback = "") const;
  [[nodiscard]] double number(std::string_view key, double fallback = unknown) const;
  // With numbers and data in place of what stands in braces.
  [[nodiscard]] std::string filled(std::string_view text) const;
};

// As it is spelled, at full size where that is chosen.
std::string task_of(const Place& place);
// How a task spells images, digits, letters or rows: what the user has, or what is generated. Empty for other
// names.
std::string data_named(std::string_view name, const Choices& choices);

// "loss % = 100 * loss", or a formula alone.
struct Column {
  std::string title;
  Formula number;
};
Column column_of(const std::string& text);

// Every part on every number of nodes. Both arguments must live as long.
std::deque<Panel> panels_of(const Experiment& experiment, const Choices& choices);
// Adds a row, whose recipe may depend on those before it.
void add_row(Panel& panel, const Entries& keys);
// Refuses what cannot run before anything is trained.
void prepare(Panel& panel);
// How long a step of a network takes here.
void measure(Panel& panel);
// Cut short where `stop` is raised.
void play(Panel& panel, const StopFlag& stop);

// What was said, beside what was measured.
struct Claim {
  std::string what;
  double measured = 0;
  double low = -std::numeric_limits<double>::infinity();  // what was said lies from here ...
  double high = std::numeric_limits<double>::infinity();  // ... to here
  std::string remark = {};                                // why another number is no surprise

  [[nodiscard]] bool holds() const { return measured >= low && measured <= high; }
};
std::vector<Claim> claims_of(const Panel& panel);
// Those that can be judged without any training.
std::vector<Claim> foretell(Panel& panel);

}  // namespace tacit::study
