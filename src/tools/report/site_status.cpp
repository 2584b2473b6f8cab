#include "report/site_status.h"

#include <fmt/ranges.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "report/page.h"

namespace tacit {
namespace {

using nlohmann::ordered_json;

// Returns NaN if the site has not reported the number.
double number(const ordered_json& site, const char* path) {
  const ordered_json::json_pointer pointer(path);
  return site.contains(pointer) && site[pointer].is_number() ? site[pointer].get<double>() : std::nan("");
}

constexpr double max_silence_s = 3;

std::string state_of(const ordered_json& site) {
  if (!site.at("is_member").get<bool>()) return "gone";
  if (const double silent_s = number(site, "/silent_s"); silent_s > max_silence_s)
    return fmt::format("silent for {:.0f} s", silent_s);
  const ordered_json::json_pointer state("/report/state");
  if (!site.contains(state) || !site[state].is_string()) return "starting";
  // A script reports the end of a wait only in its next step.
  if (site[state] == "waiting" && !site.value("is_waiting", true)) return "training";
  return site[state].get<std::string>();
}

// Returns the names of the members that keep another one waiting.
std::vector<std::string> awaited_sites(const ordered_json& status) {
  std::vector<std::string> names;
  bool is_paused = false;
  for (const ordered_json& site : status.at("sites")) {
    if (!site.at("is_member").get<bool>()) continue;
    if (!site.value("is_waiting", false) || number(site, "/silent_s") > max_silence_s) {
      names.push_back(site.at("name").get<std::string>());
    } else if (state_of(site) != "training") {
      is_paused = true;
    }
  }
  if (!is_paused) names.clear();
  return names;
}

std::string describe_wait(const ordered_json& status) {
  if (!status.at("has_quorum").get<bool>()) return " This site is waiting for a majority of them.";
  const std::vector<std::string> names = awaited_sites(status);
  if (names.empty()) return "";
  return fmt::format(" Waiting for site{} {}.", names.size() == 1 ? "" : "s", fmt::join(names, ", "));
}

std::string whole_number(double value) {
  return std::isnan(value) ? "-" : fmt::format("{:.0f}", value);
}

// Formats with at least three significant digits, and large values without an exponent.
std::string amount(double value) {
  return value >= 100 ? whole_number(value) : format_cell(value, 3);
}

std::string diagnose_failed_dial(const ordered_json& to, const std::string& via) {
  const auto target = to.at("name").get<std::string>();
  if (!via.empty())
    return fmt::format("They communicate through {}; restart it or {}, whichever has failed.", via, target);
  if (number(to, "/silent_s") > max_silence_s) {
    return fmt::format(
        "If {} has failed, restart it from its checkpoint or with this job's TACIT_JOB_NAME; otherwise check "
        "the network.",
        target);
  }
  return fmt::format(
      "Neither can dial the other, and no site forwards between them yet. Allow inbound TCP to that port on "
      "{}, "
      "or set TACIT_ADVERTISE there if its public address or port differs.",
      target);
}

}  // namespace

std::string summarize_job(const ordered_json& status) {
  if (!status.at("is_running").get<bool>()) return "This site is not part of a job yet.";
  int members = 0;
  double step = 0, speed = 0;
  for (const ordered_json& site : status.at("sites")) {
    if (!site.at("is_member").get<bool>()) continue;
    ++members;
    step = std::fmax(step, number(site, "/report/step"));
    if (state_of(site) == "training") speed += std::fmax(0, number(site, "/report/samples_per_s"));
  }
  return fmt::format("Job {}: {} site{}, step {:.0f}, {} samples/s.{}",
                     status.at("job_name").get<std::string>(), members, members == 1 ? "" : "s", step,
                     amount(speed), describe_wait(status));
}

Table site_table(const ordered_json& status) {
  Table table{{"site", "address", "state", "step", "samples/s", "MB sent", "MB received", "waiting"}, {}, 3};
  for (const ordered_json& site : status.at("sites")) {
    const double waiting = number(site, "/report/waited_s") / number(site, "/report/elapsed_s");
    table.rows.push_back(
        {site.at("name").get<std::string>(), site.at("address").get<std::string>(), state_of(site),
         whole_number(number(site, "/report/step")), amount(number(site, "/report/samples_per_s")),
         amount(1e-6 * number(site, "/sent_bytes")), amount(1e-6 * number(site, "/received_bytes")),
         std::isnan(waiting) ? "-" : fmt::format("{:.1f}%", 100 * waiting)});
  }
  return table;
}

bool cannot_dial(const ordered_json& from, const ordered_json& to) {
  return from.contains("cannot_dial") && from["cannot_dial"].contains(to.at("name").get<std::string>());
}

std::string forwarder_between(const ordered_json& one, const ordered_json& other) {
  const auto named_by = [](const ordered_json& from, const ordered_json& to) {
    return from.value("forwarders", ordered_json::object()).value(to.at("name").get<std::string>(), "");
  };
  return std::max(named_by(one, other), named_by(other, one));
}

std::vector<std::string> connection_problems(const ordered_json& status) {
  std::vector<std::string> problems;
  for (const ordered_json& from : status.at("sites")) {
    if (number(from, "/silent_s") > max_silence_s) continue;  // its report is outdated
    for (const ordered_json& to : status.at("sites")) {
      if (!from.at("is_member").get<bool>() || !to.at("is_member").get<bool>() || !cannot_dial(from, to))
        continue;
      const auto source = from.at("name").get<std::string>(), target = to.at("name").get<std::string>();
      const std::string via = forwarder_between(from, to);
      if (!(number(to, "/silent_s") > max_silence_s) && (!via.empty() || !cannot_dial(to, from))) {
        if (!via.empty() && source < target)
          problems.push_back(
              fmt::format("{} and {} communicate through {}. An open port on either would spare its link.",
                          source, target, via));
        continue;
      }
      problems.push_back(fmt::format("{} cannot reach {} at {}. {}", source, target,
                                     from["cannot_dial"][target].get<std::string>(),
                                     diagnose_failed_dial(to, via)));
    }
  }
  for (const ordered_json& mismatch : status.at("other_jobs"))
    problems.push_back(fmt::format("Refused: {}.", mismatch.get<std::string>()));
  return problems;
}

Report make_site_report(const ordered_json& status) {
  std::string body = fmt::format("<header><h1>Sites</h1>\n<p class=\"lead\">{}</p></header>\n<section>\n{}",
                                 escape_html(summarize_job(status)), html_table(site_table(status), ""));
  for (const std::string& problem : connection_problems(status))
    body += "<p>" + escape_html(problem) + "</p>\n";
  return {"tacit: sites", body + "</section>\n"};
}

}  // namespace tacit
