// `tacit restore`: takes a checkpoint from this machine's mirror.
#include <fmt/format.h>

#include "backends/tcp/share/mirror.h"
#include "base/error.h"
#include "cli/command.h"

namespace tacit::cli {
namespace {

struct RestoreFlags {
  std::vector<std::string> paths;
  bool is_previous = false;
};

void restore(const RestoreFlags& flags) {
  const std::string names = fmt::format("{}", fmt::join(flags.paths, " "));
  const std::filesystem::path directory = tcp::mirror_directory(flags.paths);
  if (!std::filesystem::exists(directory)) {
    fail("restore: {} has no mirror of {}; run this in the job's directory, with all paths of its --share",
         directory.parent_path().string(), names);
  }
  if (tcp::Mirror::is_locked(directory))
    fmt::print(stderr, "tacit: waiting for a job that is using the mirror; stop its launcher\n");
  using Version = tcp::Mirror::Version;
  tcp::Mirror mirror(directory, tcp::make_roots(flags.paths));
  const auto files = mirror.manifest(flags.is_previous ? Version::previous : Version::latest);
  if (!files)
    fail("restore: the mirror of {} has no {} checkpoint", names,
         flags.is_previous ? "previous" : "complete");
  mirror.restore(*files, [](const std::filesystem::path& place) {
    fmt::print("Moved the existing files to {}\n", place.string());
  });
  fmt::print("Restored {} as of {} ({:.1f} MB)\n", names, tcp::time_of(*files),
             1e-6 * static_cast<double>(tcp::size_of(*files)));
}

}  // namespace

void add_restore_command(CLI::App& program) {
  auto [app, flags] = add_command<RestoreFlags>(
      program, "restore", "Replace the paths that a job has shared with this machine's mirror of them",
      restore);
  app.add_option("paths", flags.paths, "The values of the job's --share")->required();
  app.add_flag("--previous", flags.is_previous, "Restore the checkpoint before the latest");
}

}  // namespace tacit::cli
