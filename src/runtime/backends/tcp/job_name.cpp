#include "backends/tcp/job_name.h"

#include <fmt/format.h>

#include "base/system.h"
#include "base/text.h"

namespace tacit::tcp {
namespace {

// The variables in which a launcher identifies one launch and counts its restarts.
struct RestartVariables {
  const char *id, *count;
};

// Outermost first. torchrun's run ID is often a constant, but its log directory is unique.
constexpr RestartVariables restart_variables[] = {{"SLURM_JOB_ID", "SLURM_RESTART_COUNT"},
                                                  {"TACIT_LAUNCH_ID", "TACIT_RESTART"},
                                                  {"TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RESTART_COUNT"}};

constexpr std::string_view placeholder_suffix = "________";

// Returns an empty string if the process does not run under this launcher.
std::string launch_tag(const Environment& environment, const RestartVariables& launcher,
                       const std::string& experiment) {
  const std::optional<std::string> id = environment(launcher.id);
  if (!id) return "";
  return fmt::format("{:06x}-", fnv1a(id->substr(0, id->rfind("/attempt_")) + "/" + experiment) & 0xffffffU);
}

}  // namespace

std::string generate_job_name(const Environment& environment, const std::string& experiment) {
  std::string tags;
  for (const RestartVariables& launcher : restart_variables)
    tags += launch_tag(environment, launcher, experiment);
  return tags + random_hex(4);
}

// A restart replaces the inner launchers too, so their tags have changed.
std::optional<std::string> placeholder_job_name(const Environment& environment,
                                                const std::string& experiment) {
  std::string tags;
  for (const RestartVariables& launcher : restart_variables) {
    tags += launch_tag(environment, launcher, experiment);
    if (environment(launcher.id) && environment(launcher.count).value_or("0") != "0")
      return tags.append(placeholder_suffix);
  }
  return std::nullopt;
}

bool is_placeholder_for(std::string_view placeholder, std::string_view name) {
  if (!placeholder.ends_with(placeholder_suffix)) return false;
  placeholder.remove_suffix(placeholder_suffix.size());
  return placeholder.ends_with('-') && name.starts_with(placeholder);
}

std::optional<std::string> job_mismatch(const Hello& own, const Hello& other) {
  if (own.job_name.empty() || other.job_name.empty() || own.job_name == other.job_name ||
      is_placeholder_for(own.job_name, other.job_name) || is_placeholder_for(other.job_name, own.job_name))
    return std::nullopt;
  return fmt::format(
      "site {0} belongs to job {1} and site {2} to job {3}, so they do not train together. To continue job "
      "{1} on both, restart site {2} with TACIT_JOB_NAME={1}; to continue job {3}, restart site {0} with "
      "TACIT_JOB_NAME={3}",
      own.host, own.job_name, other.host, other.job_name);
}

}  // namespace tacit::tcp
