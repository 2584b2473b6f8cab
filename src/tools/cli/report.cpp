// `tacit report` and `tacit watch`: HTML reports of finished and running jobs.
#include "report/report.h"

#include <fmt/ranges.h>

#include <chrono>
#include <thread>

#include "base/error.h"
#include "cli/command.h"
#include "cli/signals.h"
#include "report/live.h"

namespace tacit::cli {
namespace {

struct ReportFlags {
  std::vector<std::string> runs;
  std::string out, headline;
};

void execute(const ReportFlags& flags) {
  const auto directories = find_run_directories(flags.runs);
  const std::filesystem::path first_path = flags.runs.front();
  const auto file = !flags.out.empty()                          ? std::filesystem::path(flags.out)
                    : std::filesystem::is_directory(first_path) ? first_path / "report.html"
                                                                : directories.front() / "report.html";
  write_report(directories, file, flags.headline);
  fmt::print("report: {}\n", file.string());
}

struct WatchFlags {
  std::vector<std::string> runs;
  std::string address = "7007";
};

void execute(const WatchFlags& flags) {
  std::vector<std::filesystem::path> directories;
  try {
    directories = find_run_directories(flags.runs);
  } catch (const RuntimeError&) {
    fmt::print(stderr, "tacit: there is no run in {} yet\n", fmt::join(flags.runs, ", "));
  }
  // Report an unsupported format now instead of serving an empty page.
  for (const auto& directory : directories) RunLogReader(directory).read_new_records();
  const StopFlag& stop = stop_flag();  // install the handlers before mentioning Ctrl-C
  const LiveReport live(flags.address, flags.runs);
  fmt::print("{}\nPress Ctrl-C to stop the server; the runs are not affected\n", live.url());
  std::fflush(stdout);
  while (!stop.raised()) std::this_thread::sleep_for(std::chrono::milliseconds(100));
}

}  // namespace

void add_report_command(CLI::App& program) {
  auto [app, flags] =
      add_command<ReportFlags>(program, "report", "Write an HTML report of one or more runs", execute);
  app.add_option("runs", flags.runs, "Run directories, or parent directories such as the output of compare")
      ->required();
  app.add_option("-o,--out", flags.out, "Output file (default: report.html in the first directory)");
  app.add_option("--headline", flags.headline, "Text to show instead of the comparison by time to a loss");
}

void add_watch_command(CLI::App& program) {
  auto [app, flags] =
      add_command<WatchFlags>(program, "watch", "Serve a live report of runs in progress", execute);
  app.add_option("runs", flags.runs, "Run directories, or parent directories in which runs may appear later")
      ->required();
  app.add_option("--serve", flags.address, "PORT, or ADDRESS:PORT to allow remote access with a token")
      ->capture_default_str();
}

}  // namespace tacit::cli
