// `tacit doctor --sites`: tests the connections between the hosts of a job, before it is started.
#pragma once

#include <CLI/CLI.hpp>
#include <string>

namespace tacit::cli {

struct SiteCheckFlags {
  int sites = 0;
  double timeout_s = 120;
  std::string join, name, advertise;
  int port = 0;
};

void add_site_check_flags(CLI::App& app, SiteCheckFlags& flags);
// Runs as one site of a job that only measures its links, and prints the results of all sites. Throws Error
// if a site is missing or two sites cannot be connected.
void check_sites(const SiteCheckFlags& flags, bool json);

}  // namespace tacit::cli
