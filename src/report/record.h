// A run as its own file tells it, be it finished, going on or cut off.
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
  std::string topology;  // of it
  long nodes = 1, steps = 0, seed = 0;
  long members = 0, generation = 1;  // since some have last gone or come; 0: none have
  double parameters = unknown;
  bool modelled_time = false, has_perplexity = false;
  std::vector<std::string> warnings;
  std::vector<std::pair<std::string, std::string>> host;  // version, processor, command, ...

  std::vector<std::vector<double>> columns;  // of the samples, a column a field of fields()
  std::vector<PeriodChange> changes;
  Spent spent;         // so far
  std::string ending;  // empty: the file has no summary
  int unreadable = 0;  // lines

  // Empty where no sample has it.
  [[nodiscard]] const std::vector<double>& column(std::string_view name) const;
  // Of the last sample; unknown where there is none.
  [[nodiscard]] double last(std::string_view name) const;
  // Of the host; empty where it is not told.
  [[nodiscard]] std::string about(std::string_view key) const;
  // What a reader should know before they trust it; empty if nothing.
  [[nodiscard]] std::string caveat() const;
};

// Reads run.jsonl of a folder, or run.jsonl.partial as long as the run writes it.
class RunFile {
 public:
  explicit RunFile(std::filesystem::path folder);

  // Reads what has come since the last time; false if nothing has. Throws Error where there is no file.
  bool read_on();
  [[nodiscard]] const Record& record() const { return record_; }

 private:
  void begin_anew();
  [[nodiscard]] std::filesystem::path newest() const;
  bool goes_on(std::ifstream& file) const;
  void take_line(std::string_view line);

  std::filesystem::path folder_, path_;
  std::uintmax_t read_ = 0;  // bytes
  std::string rest_;         // of a line that has no end yet
  std::string tail_;         // of what was read
  Record record_;
};

// As they began.
void sort_by_start(std::vector<const Record*>& runs);

// The folders of all runs in and below these, in the order of their names. Throws Error for one without any.
std::vector<std::filesystem::path> run_folders(const std::vector<std::string>& paths);

}  // namespace tacit
