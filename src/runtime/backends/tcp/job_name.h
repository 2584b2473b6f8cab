// Names tell apart the jobs of sites that share a secret. A generated name begins with a tag for each
// launcher of the first site, so that a restart of that site can recognize its job without a checkpoint.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "backends/identity.h"
#include "backends/tcp/handshake.h"

namespace tacit::tcp {

// Returns a unique name for a job that this process starts. `experiment` distinguishes the jobs of one
// launch.
std::string generate_job_name(const Environment& environment, const std::string& experiment);

// If a launcher has restarted this process, returns a placeholder for the name that its predecessor
// generated.
std::optional<std::string> placeholder_job_name(const Environment& environment,
                                                const std::string& experiment);

// Returns whether `placeholder` is a result of placeholder_job_name that matches `name`.
bool is_placeholder_for(std::string_view placeholder, std::string_view name);

// If two sites belong to different jobs, returns a message that explains how to connect them on purpose.
std::optional<std::string> job_mismatch(const Hello& own, const Hello& other);

}  // namespace tacit::tcp
