// The decisions that a site derives from the reports of all sites.
#pragma once

#include <string>
#include <vector>

#include "session/model_transfer.h"

namespace tacit {

// Returns the step time that half of the sites achieve, which sets the pace of the rounds, or 0 without any.
double typical_step_s(std::vector<double> step_times_s);

// Takes a job's status as JSON and returns it with an "advice" for this site; see tacit_exchange_status.
std::string with_advice(const std::string& status, const std::string& own_report,
                        const ModelDownload::Progress& download = {}, bool is_uploading = false);

}  // namespace tacit
