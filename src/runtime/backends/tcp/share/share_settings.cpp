#include "backends/tcp/share/share_settings.h"

#include <fmt/ranges.h>

#include "backends/identity.h"
#include "base/text.h"

namespace tacit::tcp {

// The default mirror may move with the job's directory. Several jobs may share another one.
ShareSettings::ShareSettings(const std::vector<std::string>& shared_paths)
    : paths(shared_paths),
      names(fmt::format("{}", fmt::join(paths, ", "))),
      roots(make_roots(paths)),
      directory(std::filesystem::current_path()) {
  const std::string chosen = process_environment()("TACIT_MIRROR").value_or("");
  for (const std::filesystem::path& root : roots)
    key.push_back(chosen.empty() ? root.lexically_relative(directory) : root);
  mirror = directory / (chosen.empty() ? fmt::format("{}mirror", private_prefix) : chosen) /
           fmt::format("{}{:016x}", private_prefix, fnv1a(fmt::format("{}\n", fmt::join(key, "\n"))));
  program = chosen.empty() ? "tacit" : fmt::format("TACIT_MIRROR={} tacit", shell_quote(chosen));
}

std::string ShareSettings::restore_command(const std::vector<std::string>& options) const {
  std::vector<std::string> words = paths;
  words.insert(words.end(), options.begin(), options.end());
  return fmt::format("cd {} && {} restore {}", shell_quote(directory), program, shell_words(words));
}

}  // namespace tacit::tcp
