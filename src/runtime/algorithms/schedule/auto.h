#pragma once

#include "algorithms/schedule/schedule.h"

namespace tacit::schedule {

// Returns the schedule that fits the period, message size and overlap of rounds to the measured link.
std::unique_ptr<Schedule> make_auto(Args& args);

}  // namespace tacit::schedule
