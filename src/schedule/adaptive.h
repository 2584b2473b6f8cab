// Schedules that adapt their period to statistics from global averages.
#pragma once

#include "schedule/schedule.h"

namespace tacit::schedule {

using Maker = std::unique_ptr<Schedule> (*)(Args&);
extern const Maker lupa, aga, variance, adacomm, qsr, fda, budget;

}  // namespace tacit::schedule
