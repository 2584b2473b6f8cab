// Runs schedules without nodes, driven by recorded traces or by synthetic round results.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "algorithms/schedule/schedule.h"

namespace tacit {

// Replays every trace in a section of golden/periods.json, checking the averaging steps and each new period.
void expect_golden_periods(const std::string& section);

struct Average {
  long step = 0;
  long length = 0;  // steps since the previous average
  long period = 0;  // the next period
  Reason reason;
};

// Returns the result of a global average, given its step and the length of the period that it ends.
using RoundResultFn = std::function<AverageStats(long step, long length)>;

std::vector<Average> run_schedule(const std::string& schedule, const Horizon& horizon,
                                  const RoundResultFn& round_result);

// Reports the given losses at successive averages, repeating the last one.
std::vector<Average> run_schedule_with_losses(const std::string& schedule, long steps,
                                              const std::vector<double>& losses);

std::vector<long> periods_of(const std::vector<Average>& averages);

}  // namespace tacit
