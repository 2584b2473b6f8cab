// An experiment is a TOML file of rows (methods trained under the same conditions) and claims about their
// results.
#pragma once

#include <deque>
#include <filesystem>
#include <functional>
#include <limits>
#include <map>

#include "experiments/result_cache.h"
#include "runner/run.h"

namespace tacit::experiments {

// The value of a key: one string or a list of strings.
struct Setting {
  std::vector<std::string> items;
  std::string location;  // file and line, for error messages
};

// The keys of a TOML table. Nested keys are joined with a dot, as in paper.hours.
struct Settings : std::map<std::string, Setting, std::less<>> {
  // Returns null if the key is missing.
  [[nodiscard]] const Setting* setting(std::string_view key) const;
  // Returns the key's first item, or an empty string.
  [[nodiscard]] std::string text(std::string_view key) const;
};

// A set of rows trained on one task. Each part inherits the file's top-level keys.
struct ExperimentSection {
  Settings keys;
  std::vector<Settings> rows, claims;

  [[nodiscard]] std::string name() const { return keys.text(keys.contains("name") ? "name" : "title"); }
};

struct Experiment {
  std::string name, title;
  std::vector<ExperimentSection> parts;
};

// Throws RuntimeError for unknown keys.
Experiment parse_experiment(std::string_view toml, const std::string& origin);
// Returns whether a file defines rows, which distinguishes an experiment from a recipe.
bool is_experiment(const std::string& path);

// An error whose message already includes a file and line.
class LocatedError : public RuntimeError {
 public:
  using RuntimeError::RuntimeError;
};

// Calls `action` and prefixes any RuntimeError with the setting's file and line.
template <class Action>
auto with_location(const Setting& setting, const Action& action) {
  try {
    return action();
  } catch (const LocatedError&) {
    throw;
  } catch (const RuntimeError& error) {
    throw LocatedError(setting.location + ": " + error.what());
  }
}

// A file from experiments/, embedded in the binary. Its first line must be the title.
struct BuiltinExperiment {
  std::string_view name, text;

  [[nodiscard]] std::string_view title() const {
    const std::size_t begin = text.find('"') + 1;
    return text.substr(begin, text.find('"', begin) - begin);
  }
  [[nodiscard]] Experiment read() const { return parse_experiment(text, std::string(name)); }
};
std::span<const BuiltinExperiment> builtin_experiments();

// Options for running an experiment. Empty or zero values keep the file's settings.
struct ExperimentOptions {
  std::vector<int> nodes = {};
  long trials = 0, steps = 0, seed = 0;
  std::string part = {}, backend = {}, data = {};
  bool downloads = false;  // data sets that `data` lacks
  std::string mirror = {};
  double latency_us = 25, gbit_per_s = 1;
  bool full = false;                                       // use models of the paper's size
  bool quick = false;                                      // a tenth of the steps, one trial
  std::function<std::filesystem::path()> output_dir = {};  // directory for generated data
  ResultCache* cache = nullptr;                            // results of an earlier, interrupted attempt
  Sink* observer = nullptr;                                // receives every run
};

struct RunResult {
  std::vector<LogRecord> records = {};
  double reached_s = unknown;                // backend time to reach the `until` target
  std::vector<AverageStats> consensus = {};  // one per global average, if `record_consensus` is set
};

struct Row {
  std::string name;
  double length = 1;  // step count relative to the other rows
  long steps = 0;
  Recipe recipe = {};
  std::string base_recipe = {};  // recipe at the default length; rows that share it share a tuned value
  double tuned_value = unknown;  // best value on the tuning grid
  double parameters = unknown, message_bytes = unknown;  // model size; encoded gradient size
  std::vector<RunResult> runs = {};
};

// A part at one node count.
struct ResultPanel {
  const ExperimentSection& part;
  const ExperimentOptions& options;
  const ResultPanel* previous;  // null for the first panel
  int nodes = 1;
  long trials = 1, steps = 0;
  bool resized = false;      // whether the step or node count differs from the file's
  std::string backend = {};  // spec string
  double step_s = 0;         // measured step time of a neural model
  bool by_accuracy = false;
  Layout paper_layout = {};  // layout of the paper's model
  std::vector<Row> rows = {};
};

// The context in which a formula is evaluated: a row, one run or the mean of all runs, and a log record.
struct FormulaContext {
  static constexpr std::size_t none = std::string::npos, all = none, last = none;

  const ResultPanel* panel;
  std::size_t row = 0, run = all, record_index = last;

  // Returns the row, or null if it has not been added yet.
  [[nodiscard]] const Row* current_row() const {
    return row < panel->rows.size() ? &panel->rows[row] : nullptr;
  }
  // Returns the runs of the row, one per seed.
  [[nodiscard]] std::span<const RunResult> runs() const;
  // Returns the log records of the selected run, or of the first run.
  [[nodiscard]] std::span<const LogRecord> records() const;
  // Return the mean over the selected runs, or NaN if there are none.
  [[nodiscard]] double mean(const std::function<double(const RunResult&)>& get) const;
  [[nodiscard]] double mean_of_field(double (*get)(const LogRecord&)) const;
  // Returns the same run at the last log record of another row. `name` is a row name, "first", or "reference"
  // (the row's `reference` key). "PART: ROW" selects a row in the first panel of that part, where ROW may be
  // "same".
  [[nodiscard]] FormulaContext select_row(const std::string& name) const;

  // Looks up a key in the row and then in its part. Returns null if neither defines it.
  [[nodiscard]] const Setting* find(std::string_view key) const;
  [[nodiscard]] std::string text(std::string_view key, const char* fallback = "") const;
  [[nodiscard]] double number(std::string_view key, double fallback = unknown) const;
  // Replaces each {placeholder} with a formula's value or a data spec.
  [[nodiscard]] std::string expand(std::string_view text) const;
};

// A formula over the results of an experiment, such as loss[PGA] / loss[gossip] - 1. Evaluation is lazy:
// X[row], mean(X) and at(STEP, X) evaluate X again for another row, seed or step.
using Formula = std::function<double(const FormulaContext&)>;
// Throws RuntimeError for a syntax error or an unknown name.
Formula parse_formula(std::string_view text);

// Returns the task's spec string, at full size if requested.
std::string task_spec(const FormulaContext& context);
// Returns the data spec for the placeholder images, digits, text or libsvm: the user's data if provided,
// otherwise synthetic data. Returns an empty string for other names.
std::string data_spec(std::string_view name, const ExperimentOptions& options);

// A table column, written as "loss % = 100 * loss" or as a bare formula.
struct TableColumn {
  std::string title;
  Formula formula;
};
TableColumn parse_column(const std::string& text);

// Returns one panel per part and node count. Both arguments must outlive the result.
std::deque<ResultPanel> make_panels(const Experiment& experiment, const ExperimentOptions& options);
// Adds a row, whose recipe may depend on the results of earlier rows.
void add_row(ResultPanel& panel, const Settings& keys);
// Validates all rows and formulas before any training.
void prepare(ResultPanel& panel);
// Measures the step time of a neural model on this machine.
void measure_step_time(ResultPanel& panel);
// Trains all rows. Returns early if `stop` is raised.
void run_panel(ResultPanel& panel, const StopFlag& stop);

// A measured value and the range in which it is expected.
struct Claim {
  std::string description;
  double measured = 0;
  double low = -std::numeric_limits<double>::infinity();  // inclusive
  double high = std::numeric_limits<double>::infinity();  // inclusive
  std::string remark = {};                                // explains a known discrepancy
  double margin = unknown;  // of a one-sided t-test at the 5 % level, if there are several seeds

  [[nodiscard]] bool holds() const { return measured >= low && measured <= high; }
  // Returns "as expected", "contradicted", or "inconclusive" if other seeds might well give the opposite.
  // Without a margin, a claim that does not hold is just "not as expected".
  [[nodiscard]] const char* verdict() const;
};
std::vector<Claim> evaluate_claims(const ResultPanel& panel);
// Returns the claims that can be evaluated without training.
std::vector<Claim> predict_claims(ResultPanel& panel);

}  // namespace tacit::experiments
