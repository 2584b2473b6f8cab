// The log files in a run's output directory (see docs/reference/file-formats.md):
// * run.jsonl: configuration, metrics, changes, warnings and summary, one JSON object per line
// * metrics.csv: one column per metric_fields() entry and one row per log record; unmeasured cells are empty
// * events.out.*: the metrics and the recipe for TensorBoard
#pragma once

#include <memory>
#include <optional>

#include "session/draft.h"
#include "session/sample.h"

namespace tacit {

// Returns the last step logged by a previous primary process that was lost, or nullopt if its files are not
// in `directory`. Ignores a log that was finished before `start_time`, which belongs to an earlier run.
std::optional<long> told_before(const std::filesystem::path& folder, std::filesystem::file_time_type began);

class RunFolder : public Sink {
 public:
  // Opens the files at once, so that an unwritable directory throws Error before training. If `resume_step`
  // is set, keeps the existing records up to that step; throws Error if they are in another format version.
  explicit RunFolder(const std::filesystem::path& folder, std::optional<long> from = {});

  void start(const RunInfo& info) override { tell(&Sink::start, info); }
  void sample(const Sample& sample) override { tell(&Sink::sample, sample); }
  void spent(const Spent& spent) override { tell(&Sink::spent, spent); }
  void change(const PeriodChange& change) override { tell(&Sink::change, change); }
  void regroup(const MemberChange& change) override { tell(&Sink::regroup, change); }
  void warn(const Warning& warning) override { tell(&Sink::warn, warning); }
  void finish(const Summary& summary) override { tell(&Sink::finish, summary); }

 private:
  // Forwards the event to every file, even if one of them fails.
  template <class Event>
  void tell(void (Sink::*what)(const Event&), const Event& event) {
    std::optional<Unwritten> failure;
    for (const auto& file : files_) {
      try {
        (file.get()->*what)(event);
      } catch (const Unwritten& error) {
        if (!failure) failure = error;
      }
    }
    if (failure) throw Unwritten(*failure);
  }

  std::vector<std::unique_ptr<Sink>> files_;
};

}  // namespace tacit
