// The log files in a run's output directory (see docs/reference/file-formats.md):
// * run.jsonl: configuration, metrics, changes, warnings and summary, one JSON object per line
// * metrics.csv: one column per metric_fields() entry and one row per log record; unmeasured cells are empty
// * events.out.*: the metrics and the recipe for TensorBoard
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <optional>

#include "files/atomic_file.h"
#include "files/log_record.h"

namespace tacit {

// Returns the last step logged by a previous primary process that was lost, or nullopt if its files are not
// in `directory`. Ignores a log that was finished before `start_time`, which belongs to an earlier run.
std::optional<long> last_logged_step(const std::filesystem::path& directory,
                                     std::filesystem::file_time_type start_time);

// Writes the log files. A WriteError in one file does not keep the others from being written.
class RunDirectory : public Sink {
 public:
  // Opens the files at once, so that an unwritable directory throws RuntimeError before training. If
  // `resume_step` is set, keeps the existing records up to that step; throws RuntimeError if they are in
  // another format version.
  explicit RunDirectory(const std::filesystem::path& directory, std::optional<long> resume_step = {});

  void on_start(const RunInfo& info) override;
  void on_metrics(const LogRecord& record) override;
  void on_rank_stats(const RankStats& stats) override;
  void on_period_change(const PeriodChange& change) override;
  void on_membership_change(const MembershipChange& change) override;
  void on_warning(const Warning& warning) override;
  void on_finish(const Summary& summary) override;

 private:
  void write_json(const char* type, const nlohmann::ordered_json& fields);
  void open_event_file(const Recipe& recipe);

  const std::filesystem::path directory_;
  const std::optional<long> resume_step_;
  std::optional<AtomicFile> jsonl_, csv_, events_;
  long last_jsonl_step_ = -1, last_csv_step_ = -1;  // of the last metrics in each file
};

}  // namespace tacit
