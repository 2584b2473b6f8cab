// Times the steps of a run, excluding setup and the final evaluation.
#pragma once

#include <cassert>
#include <chrono>

#include "bench/paired.h"
#include "session/log_record.h"

namespace tacit::bench {

class Stopwatch final : public MemorySink {
 public:
  void on_metrics(const LogRecord& sample) override {
    MemorySink::on_metrics(sample);
    times_.push_back(std::chrono::steady_clock::now());
  }

  // Returns the time from log record `first` to the second to last; the last one includes evaluation.
  [[nodiscard]] Timing since(std::size_t first) const {
    assert(times_.size() > first + 2);
    return {std::chrono::duration<double>(times_[times_.size() - 2] - times_[first]).count()};
  }
  [[nodiscard]] long steps_since(std::size_t first) const {
    return records()[records().size() - 2].step - records()[first].step;
  }

 private:
  std::vector<std::chrono::steady_clock::time_point> times_;
};

}  // namespace tacit::bench
