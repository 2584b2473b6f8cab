// The rendezvous of a job whose members are sites: independent processes that know only each other's
// addresses and the secret. The first site starts the job alone, and others join at any time.
#pragma once

#include <memory>
#include <string>

#include "backends/tcp/rendezvous.h"

namespace tacit::tcp {

// Ranks are assigned as sites appear, up to this number. The site that starts the job has rank 0.
inline constexpr int max_sites = 64;
inline constexpr int default_site_port = 29600;

// Parses the arguments of `site(...)`. Unless they include the rank, it is requested from the running job.
// Throws Error of kind `timeout` if no site answers.
JobSettings parse_site_settings(Args& args);

// Starts listening at once.
std::unique_ptr<Rendezvous> make_site_rendezvous(const Rendezvous::Context& context);

// Returns a connection that closes if the peer is silent for the timeout. `loop` must outlive it.
std::unique_ptr<PeerConnection> make_site_connection(EventLoop& loop, std::unique_ptr<Stream> stream,
                                                     double heartbeat_timeout_s);

// Returns the status of a running job as JSON, from the first of the comma-separated addresses that answers.
// See docs/reference/file-formats.md. If `client` has a job name, only sites of that job answer. Throws Error
// of kind `invalid_argument` if all addresses refuse the request, and of kind `timeout` if one may still
// answer.
std::string request_job_status(const std::string& addresses, const Environment& environment,
                               const SiteSettings& client = {});

}  // namespace tacit::tcp
