#include "backends/tcp/job_name.h"

#include <fmt/format.h>

#include <algorithm>

#include "base/system.h"
#include "base/text.h"

namespace tacit::tcp {
namespace {

// The variables in which a launcher identifies one launch and counts its restarts.
struct RestartVariables {
  const char *id, *count;
};

// Outermost first. A name begins with "HASH:COUNT-" for each of these that has launched the process.
constexpr RestartVariables restart_variables[] = {{"SLURM_JOB_ID", "SLURM_RESTART_COUNT"},
                                                  {"TACIT_LAUNCH_ID", "TACIT_RESTART"}};
constexpr std::size_t launch_hash_size = 8;

std::string launch_hash(const std::string& id, const std::string& experiment) {
  return fmt::format("{:08x}", fnv1a(id + "/" + experiment) & 0xffffffffU);
}

int restart_count(const Environment& environment, const char* variable) {
  return parse_number<int>(environment(variable).value_or("")).value_or(0);
}

struct LaunchTag {
  std::string_view hash;
  int count;
  std::string_view rest;  // of the name
};

std::optional<LaunchTag> first_tag(std::string_view name) {
  const std::size_t colon = name.find_first_not_of("0123456789abcdef"), dash = name.find('-');
  if (colon != launch_hash_size || name[colon] != ':' || dash == std::string_view::npos) return std::nullopt;
  const auto count = parse_number<int>(name.substr(colon + 1, dash - colon - 1));
  if (!count) return std::nullopt;
  return LaunchTag{name.substr(0, colon), *count, name.substr(dash + 1)};
}

}  // namespace

// torchrun does not count all restarts, and its run ID is often a constant. Its log directory is unique, so
// all of its attempts generate the same name from that.
std::string generate_job_name(const Environment& environment, const std::string& experiment) {
  std::string tags;
  for (const RestartVariables& launcher : restart_variables) {
    if (const std::optional<std::string> id = environment(launcher.id))
      tags += fmt::format("{}:{}-", launch_hash(*id, experiment), restart_count(environment, launcher.count));
  }
  const std::string error_file = environment("TORCHELASTIC_ERROR_FILE").value_or("");
  const std::size_t attempt = error_file.rfind("/attempt_");
  if (attempt == std::string::npos) return tags + random_hex(4);
  return tags + launch_hash(error_file.substr(0, attempt), experiment);
}

bool is_restarted(const Environment& environment) {
  const auto is_positive = [&](const char* variable) { return restart_count(environment, variable) > 0; };
  return std::ranges::any_of(restart_variables, is_positive, &RestartVariables::count) ||
         is_positive("TORCHELASTIC_RESTART_COUNT");
}

// A restart replaces the inner launchers too, so the rest of the name has changed.
bool is_restart_of(std::string_view name, std::string_view earlier) {
  for (;;) {
    const std::optional<LaunchTag> now = first_tag(name), before = first_tag(earlier);
    if (!now || !before || now->hash != before->hash) return false;
    if (now->count != before->count) return now->count > before->count;
    name = now->rest;
    earlier = before->rest;
  }
}

std::optional<std::string> job_mismatch(const Hello& own, const Hello& other) {
  if (own.job_name.empty() || other.job_name.empty() || own.job_name == other.job_name ||
      is_restart_of(own.job_name, other.job_name) || is_restart_of(other.job_name, own.job_name))
    return std::nullopt;
  return fmt::format(
      "site {0} belongs to job {1} and site {2} to job {3}, so they do not train together. If one of them is "
      "left from an earlier run, stop it. To continue job {1} on both, restart site {2} with "
      "TACIT_JOB_NAME={1}; to continue job {3}, restart site {0} with TACIT_JOB_NAME={3}",
      own.host, own.job_name, other.host, other.job_name);
}

}  // namespace tacit::tcp
