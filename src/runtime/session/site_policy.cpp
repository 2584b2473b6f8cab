#include "session/site_policy.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <nlohmann/json.hpp>

#include "base/median.h"

namespace tacit {
namespace {

// A member of the job. The fields of its report are optional.
struct SiteReport {
  int rank = 0, min_sites = 1;
  std::string name, state, buffers;
  double step_s = 0, samples_per_s = 0;
  long long steps = 0, target_samples = 0;
  std::vector<long long> batches;
};
NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE_WITH_DEFAULT(SiteReport, state, buffers, step_s, samples_per_s, steps,
                                                target_samples, min_sites, batches)

SiteReport parse_report(const nlohmann::json& report) {
  return report.is_object() ? report.get<SiteReport>() : SiteReport();
}

// Returns this site's interval when [0, 1) is divided among the training sites in proportion to their speeds.
std::array<double, 2> data_share(const SiteReport& own, std::vector<SiteReport> sites) {
  std::erase_if(sites, [](const auto& site) { return site.state == "finished" || site.state == "stalled"; });
  sites.push_back(own);
  std::vector<double> known;
  for (const SiteReport& site : sites) {
    if (site.samples_per_s > 0) known.push_back(site.samples_per_s);
  }
  const double typical = known.empty() ? 1 : median(known);
  const auto speed = [&](const auto& site) { return site.samples_per_s > 0 ? site.samples_per_s : typical; };
  double before = 0, total = 0;
  for (const SiteReport& site : sites) {
    total += speed(site);
    if (site.rank < own.rank) before += speed(site);
  }
  return {before / total, (before + speed(own)) / total};
}

void add_mismatches(const SiteReport& own, const SiteReport& other, nlohmann::json& warnings) {
  if (!other.buffers.empty() && other.buffers != own.buffers) {
    warnings["buffers"] = fmt::format(
        "the model's buffers differ from those of site {}, and only running statistics are synchronized; if "
        "buffers are random, create the model with the same seed on all sites",
        other.name);
  }
  const auto is_shared = [&](long long batch) { return std::ranges::count(own.batches, batch) == 1; };
  if (std::ranges::count_if(other.batches, is_shared) >= 4) {
    warnings["batches"] = fmt::format(
        "this site and site {} train on the same batches, which wastes most of their work; call "
        "site.shard(loader), or give each site its own data or random seed",
        other.name);
  }
  const auto [shorter, longer] = std::minmax(own.target_samples, other.target_samples);
  if (shorter > 0 && longer - shorter > longer / 20) {
    warnings["length"] = fmt::format(
        "this site stops at {} samples, but site {} at {}, so their learning rate schedules differ; make "
        "steps * batch size * ranks the same on all sites",
        own.target_samples, other.name, other.target_samples);
  }
}

// Returns why no site may train, or an empty string.
std::string obstacle(const nlohmann::json& job, long sites, int min_sites) {
  if (!job.value("has_quorum", true)) {
    return "the sites that it can reach, directly or through another one, are not a majority. Check the "
           "network, and restart any failed site "
           "from its checkpoint or with TACIT_JOB_NAME=" +
           job.value("job_name", "");
  }
  if (sites >= min_sites) return "";
  return fmt::format("the job has {} of the {} sites that min_sites requires", sites, min_sites);
}

}  // namespace

double typical_step_s(std::vector<double> step_times_s) {
  std::erase(step_times_s, 0);
  std::ranges::sort(step_times_s);
  return step_times_s.empty() ? 0 : step_times_s[(step_times_s.size() - 1) / 2];
}

std::string with_advice(const std::string& status, const std::string& own_report,
                        const ModelDownload::Progress& download, bool is_uploading) {
  nlohmann::json job = nlohmann::json::parse(status), warnings = nlohmann::json::object();
  SiteReport own = parse_report(nlohmann::json::parse(own_report));
  own.rank = job.value("rank", 0);
  std::vector<SiteReport> others;
  std::vector<std::string> addresses;
  for (nlohmann::json site : job["sites"]) {
    if (site["rank"] != own.rank && !site.value("address", "").empty()) addresses.push_back(site["address"]);
    if (site["rank"] == own.rank || !site["is_member"]) continue;
    others.push_back(parse_report(site["report"]));
    site["rank"].get_to(others.back().rank);
    site["name"].get_to(others.back().name);
  }
  std::vector<double> step_times_s = {own.step_s};
  long long slowest = own.steps;
  for (const SiteReport& other : others) {
    step_times_s.push_back(other.step_s);
    if (other.state != "finished") slowest = std::min(slowest, other.steps);
    add_mismatches(own, other, warnings);
  }
  for (const std::string text : job.value("other_jobs", nlohmann::json())) warnings[text] = text;
  const auto count = [&](const char* state) { return std::ranges::count(others, state, &SiteReport::state); };
  const auto [shortest_s, longest_s] = std::ranges::minmax(step_times_s);
  job["advice"] = {{"step_s", typical_step_s(step_times_s)},
                   {"has_equal_peers", !others.empty() && longest_s < 1.1 * shortest_s},
                   {"share", data_share(own, others)},
                   {"slowest_steps", slowest},
                   {"obstacle", obstacle(job, std::ssize(others) + 1, own.min_sites)},
                   {"is_ending", count("finished") > 0},
                   {"is_last", !others.empty() && count("finished") == std::ssize(others)},
                   {"is_awaited", count("finished") + count("waiting") > 0},
                   {"join", fmt::to_string(fmt::join(addresses, ","))},
                   {"downloaded_bytes", download.received_bytes},
                   {"missing_bytes", download.missing_bytes},
                   {"is_uploading", is_uploading},
                   {"warnings", warnings}};
  return job.dump();
}

}  // namespace tacit
