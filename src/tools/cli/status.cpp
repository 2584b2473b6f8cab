// `tacit status`: the sites of a running job.
#include <chrono>
#include <thread>

#include "backends/tcp/sites.h"
#include "cli/command.h"
#include "cli/output.h"
#include "cli/signals.h"
#include "report/live.h"
#include "report/site_status.h"

namespace tacit::cli {
namespace {

struct StatusFlags {
  std::string site = process_environment()("TACIT_JOIN").value_or("");
  std::string serve;
  bool json = false;
};

Json request_status(const StatusFlags& flags) {
  return Json::parse(
      tcp::request_job_status(flags.site.empty() ? "localhost" : flags.site, process_environment()));
}

void serve(const StatusFlags& flags) {
  const StopFlag& stop = stop_flag();  // install the handlers before mentioning Ctrl-C
  const LiveReport live(flags.serve, [flags]() -> Report {
    try {
      return make_site_report(request_status(flags));
    } catch (const Error& error) {
      return {"tacit: sites",
              "<header><h1>No answer</h1><p class=\"lead\">" + escape_html(error.what()) + "</p></header>\n"};
    }
  });
  fmt::print("{}\nPress Ctrl-C to stop the server; the job is not affected\n", live.url());
  std::fflush(stdout);
  while (!stop.raised()) std::this_thread::sleep_for(std::chrono::milliseconds(100));
}

void execute(const StatusFlags& flags) {
  const Json status = request_status(flags);
  if (!flags.serve.empty()) return serve(flags);
  if (flags.json) return print_json(status);
  fmt::print("{}\n\n{}", summarize_job(status), print(site_table(status)));
  for (const std::string& problem : connection_problems(status)) fmt::print("\n{}\n", problem);
}

}  // namespace

void add_status_command(CLI::App& program) {
  auto [app, flags] = add_command<StatusFlags>(
      program, "status", "Show the speed, traffic and waiting of a job's sites", execute);
  app.add_option("site", flags.site, "HOST[:PORT] of any site (default: TACIT_JOIN, or this host)");
  CLI::Option* const json = app.add_flag("--json", flags.json, "Print the result as JSON");
  app.add_option("--serve", flags.serve, "Serve a live page on PORT, or on ADDRESS:PORT with a token")
      ->excludes(json);
}

}  // namespace tacit::cli
