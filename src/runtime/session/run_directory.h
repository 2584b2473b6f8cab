// The log files in a run's output directory (see docs/reference/file-formats.md):
// * run.jsonl: configuration, metrics, changes, warnings and summary, one JSON object per line
// * metrics.csv: one column per metric_fields() entry and one row per log record; unmeasured cells are empty
// * events.out.*: the metrics and the recipe for TensorBoardSink
#pragma once

#include <memory>
#include <optional>

#include "session/atomic_file.h"
#include "session/log_record.h"

namespace tacit {

// Returns the last step logged by a previous primary process that was lost, or nullopt if its files are not
// in `directory`. Ignores a log that was finished before `start_time`, which belongs to an earlier run.
std::optional<long> last_logged_step(const std::filesystem::path& directory,
                                     std::filesystem::file_time_type start_time);

class RunDirectory : public Sink {
 public:
  // Opens the files at once, so that an unwritable directory throws Error before training. If `resume_step`
  // is set, keeps the existing records up to that step; throws Error if they are in another format version.
  explicit RunDirectory(const std::filesystem::path& directory, std::optional<long> resume_step = {});

  void on_start(const RunInfo& info) override { forward(&Sink::on_start, info); }
  void on_metrics(const LogRecord& record) override { forward(&Sink::on_metrics, record); }
  void on_rank_stats(const RankStats& stats) override { forward(&Sink::on_rank_stats, stats); }
  void on_period_change(const PeriodChange& change) override { forward(&Sink::on_period_change, change); }
  void on_membership_change(const MembershipChange& change) override {
    forward(&Sink::on_membership_change, change);
  }
  void on_warning(const Warning& warning) override { forward(&Sink::on_warning, warning); }
  void on_finish(const Summary& summary) override { forward(&Sink::on_finish, summary); }

 private:
  // Forwards the event to every file, even if one of them fails.
  template <class Event>
  void forward(void (Sink::*handler)(const Event&), const Event& event) {
    std::optional<WriteError> failure;
    for (const auto& file : files_) {
      try {
        (file.get()->*handler)(event);
      } catch (const WriteError& error) {
        if (!failure) failure = error;
      }
    }
    if (failure) throw WriteError(*failure);
  }

  std::vector<std::unique_ptr<Sink>> files_;
};

}  // namespace tacit
