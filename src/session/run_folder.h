// What every run leaves of its samples in its folder, as docs/file-formats.md describes it:
//   run.jsonl     what the run is, its samples, changes and warnings, its summary; one JSON object a line
//   samples.csv   a column for each of fields(), a row a sample; what was not measured is empty
//   events.out... the samples for TensorBoard, with the recipe as text
#pragma once

#include <memory>
#include <optional>

#include "session/draft.h"
#include "session/sample.h"

namespace tacit {

// The last step that another process has told anything of before it was lost; nothing where its files are not
// here. A record that was finished before `began` is of an earlier run.
std::optional<long> told_before(const std::filesystem::path& folder, std::filesystem::file_time_type began);

class RunFolder : public Sink {
 public:
  // Throws Error where the folder cannot be written, so before anything is run. `from`: the step from which a
  // run goes on in it; what was told before that stays.
  explicit RunFolder(const std::filesystem::path& folder, std::optional<long> from = {});

  void start(const RunInfo& info) override { tell(&Sink::start, info); }
  void sample(const Sample& sample) override { tell(&Sink::sample, sample); }
  void spent(const Spent& spent) override { tell(&Sink::spent, spent); }
  void change(const PeriodChange& change) override { tell(&Sink::change, change); }
  void regroup(const MemberChange& change) override { tell(&Sink::regroup, change); }
  void warn(const Warning& warning) override { tell(&Sink::warn, warning); }
  void finish(const Summary& summary) override { tell(&Sink::finish, summary); }

 private:
  // All hear of it, also where one finds no room.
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
