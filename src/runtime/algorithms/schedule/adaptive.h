// Schedules that adapt their period to statistics from global averages.
#pragma once

#include "algorithms/schedule/schedule.h"

namespace tacit::schedule {

using Factory = std::unique_ptr<Schedule> (*)(Args&);
extern const Factory lupa, aga, variance, adacomm, qsr, fda, budget;

}  // namespace tacit::schedule
