// Prints a run's progress: one continuously updated line with a loss sparkline on a terminal, occasional
// lines otherwise. Period changes get separate lines, except in multi-run mode.
#pragma once

#include <chrono>
#include <cstdio>
#include <string>
#include <vector>

#include "session/sample.h"

namespace tacit {

class Progress : public Sink {
 public:
  // If `out` is not a terminal, prints a line per tenth of the run, at most every `min_interval_s`. Period
  // changes within that interval are merged into one line.
  Progress(std::FILE* out, bool terminal, double pause_s = 1);
  // Prints to standard error.
  Progress();
  // Returns a sink for multi-run experiments: all runs reuse one terminal line, which is cleared afterward.
  static Progress of_many();

  void start(const RunInfo& info) override;
  void sample(const Sample& sample) override;
  void change(const PeriodChange& change) override;
  void regroup(const MemberChange& change) override;
  void warn(const Warning& warning) override;
  void finish(const Summary& summary) override;

 private:
  using Clock = std::chrono::steady_clock;

  [[nodiscard]] std::string line(const Sample& sample) const;
  [[nodiscard]] bool due(long step);
  void write(const std::string& text);
  void say(const std::string& text);
  void say_changes();

  std::FILE* out_;
  bool terminal_, letters_;
  double pause_s_;
  bool many_ = false;
  std::string name_;
  long steps_ = 0;
  long next_step_ = 0;
  long first_step_ = -1;  // step of the first record; nonzero after resuming
  std::vector<double> losses_;
  PeriodChange change_;  // the period changes not yet printed, merged
  long changes_ = 0;
  Clock::time_point begun_, said_, said_change_;
};

}  // namespace tacit
