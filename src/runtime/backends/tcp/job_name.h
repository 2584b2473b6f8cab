// Names tell apart the jobs of sites that share a secret. A generated name begins with a tag for each
// launcher of the first site, so that a restart of that site can recognize its job without a checkpoint.
#pragma once

#include <optional>
#include <string>

#include "backends/identity.h"
#include "backends/tcp/handshake.h"

namespace tacit::tcp {

// Returns a unique name for a job that this process starts.
std::string generate_job_name(const Environment& environment);

// If a launcher has restarted this process, returns the prefix of the names that its predecessors generated.
std::optional<std::string> restarted_job_prefix(const Environment& environment);

// If two sites belong to different jobs, returns a message that explains how to connect them on purpose.
std::optional<std::string> job_mismatch(const Hello& own, const Hello& other);

}  // namespace tacit::tcp
