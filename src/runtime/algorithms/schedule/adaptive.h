// Schedules that adapt their period to statistics from global averages.
#pragma once

#include "algorithms/schedule/schedule.h"

namespace tacit::schedule {

std::unique_ptr<ScheduleConfig> lupa(Args& args);
std::unique_ptr<ScheduleConfig> aga(Args& args);
std::unique_ptr<ScheduleConfig> adacomm(Args& args);
std::unique_ptr<ScheduleConfig> variance(Args& args);
std::unique_ptr<ScheduleConfig> qsr(Args& args);
std::unique_ptr<ScheduleConfig> fda(Args& args);
std::unique_ptr<ScheduleConfig> budget(Args& args);
// Returns the schedule that fits the period, message size and overlap of rounds to the measured link.
std::unique_ptr<ScheduleConfig> make_auto(Args& args);

}  // namespace tacit::schedule
