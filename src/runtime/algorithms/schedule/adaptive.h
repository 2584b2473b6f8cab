// Schedules that adapt their period to statistics from global averages.
#pragma once

#include "algorithms/schedule/schedule.h"

namespace tacit::schedule {

std::unique_ptr<Schedule> lupa(Args& args);
std::unique_ptr<Schedule> aga(Args& args);
std::unique_ptr<Schedule> adacomm(Args& args);
std::unique_ptr<Schedule> variance(Args& args);
std::unique_ptr<Schedule> qsr(Args& args);
std::unique_ptr<Schedule> fda(Args& args);
std::unique_ptr<Schedule> budget(Args& args);
// Returns the schedule that fits the period, message size and overlap of rounds to the measured link.
std::unique_ptr<Schedule> make_auto(Args& args);

}  // namespace tacit::schedule
