// The parsed contents of run.jsonl for a finished, running or interrupted run.
#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "files/log_record.h"

namespace tacit {

struct RunLog {
  std::filesystem::path directory;
  std::string method = "run", task, backend;
  std::string recipe;    // as TOML
  std::string topology;  // from the recipe
  long nodes = 1, steps = 0, seed = 0;
  long members = 0, generation = 1;  // after the last membership change; `members` is 0 before the first
  bool simulated_time = false, has_perplexity = false;
  std::vector<std::string> warnings;
  std::map<std::string, std::string> host;  // version, processor, command, ...

  std::vector<std::vector<double>> columns;  // logged metrics, one column per entry of metric_fields()
  std::vector<PeriodChange> changes;
  RankStats rank_stats;     // cumulative
  std::string stop_reason;  // empty if the file has no summary record
  int malformed_lines = 0;

  // Returns a metric's values, or an empty vector if it was never logged.
  [[nodiscard]] const std::vector<double>& column(std::string_view name) const;
  // Returns a metric's value in the last log record, or NaN.
  [[nodiscard]] double last(std::string_view name) const;
  // Returns a host property, or an empty string if it was not recorded.
  [[nodiscard]] std::string host_property(const std::string& key) const;
  // Returns a warning if the log is incomplete or damaged, otherwise an empty string.
  [[nodiscard]] std::string caveat() const;
};

// Incrementally reads a directory's run.jsonl, or run.jsonl.partial while the run is in progress.
class RunLogReader {
 public:
  explicit RunLogReader(std::filesystem::path directory);

  // Reads the records appended since the last call and returns whether anything changed. Throws RuntimeError
  // if the file is missing or has an unsupported format version.
  bool read_new_records();
  [[nodiscard]] const RunLog& log() const { return log_; }

 private:
  void reset();
  void parse_line(std::string_view line);

  std::filesystem::path directory_, path_;
  std::uintmax_t offset_ = 0;  // bytes consumed
  std::string partial_line_;   // incomplete last line
  std::string tail_;           // last bytes consumed, to detect a rewritten file
  bool version_checked_ = false;
  RunLog log_;
};

void sort_by_start(std::vector<const RunLog*>& runs);

// Returns all run directories at or below `paths`, sorted by name within each path. Throws RuntimeError if a
// path contains no run.
std::vector<std::filesystem::path> find_run_directories(const std::vector<std::string>& paths);

}  // namespace tacit
