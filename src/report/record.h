// The parsed contents of run.jsonl for a finished, running or interrupted run.
#pragma once

#include <filesystem>
#include <fstream>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "session/sample.h"

namespace tacit {

struct Record {
  std::filesystem::path folder;
  std::string method = "run", task, world;
  std::string recipe;    // as TOML
  std::string topology;  // from the recipe
  long nodes = 1, steps = 0, seed = 0;
  long members = 0, generation = 1;  // after the last membership change; `members` is 0 before the first
  double parameters = unknown;
  bool modelled_time = false, has_perplexity = false;
  std::vector<std::string> warnings;
  std::vector<std::pair<std::string, std::string>> host;  // version, processor, command, ...

  std::vector<std::vector<double>> columns;  // logged metrics, one column per entry of fields()
  std::vector<PeriodChange> changes;
  Spent spent;         // cumulative
  std::string ending;  // empty if the file has no summary record
  int unreadable = 0;  // number of malformed lines

  // Returns a metric's values, or an empty vector if it was never logged.
  [[nodiscard]] const std::vector<double>& column(std::string_view name) const;
  // Returns a metric's value in the last log record, or NaN.
  [[nodiscard]] double last(std::string_view name) const;
  // Returns a host property, or an empty string if it was not recorded.
  [[nodiscard]] std::string about(std::string_view key) const;
  // Returns a warning if the log is incomplete or damaged, otherwise an empty string.
  [[nodiscard]] std::string caveat() const;
};

// Incrementally reads a directory's run.jsonl, or run.jsonl.partial while the run is in progress.
class RunFile {
 public:
  explicit RunFile(std::filesystem::path folder);

  // Reads the records appended since the last call and returns whether anything changed. Throws Error if the
  // file is missing or has an unsupported format version.
  bool read_on();
  [[nodiscard]] const Record& record() const { return record_; }

 private:
  void begin_anew();
  [[nodiscard]] std::filesystem::path newest() const;
  bool goes_on(std::ifstream& file) const;
  void take_line(std::string_view line);

  std::filesystem::path folder_, path_;
  std::uintmax_t read_ = 0;  // bytes consumed
  std::string rest_;         // incomplete last line
  std::string tail_;         // last bytes consumed, to detect a rewritten file
  bool version_checked_ = false;
  Record record_;
};

void sort_by_start(std::vector<const Record*>& runs);

// Returns all run directories at or below `paths`, sorted by name within each path. Throws Error if a path
// contains no run.
std::vector<std::filesystem::path> run_folders(const std::vector<std::string>& paths);

}  // namespace tacit
