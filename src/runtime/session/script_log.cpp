#include "session/script_log.h"

#include <fmt/format.h>

namespace tacit {

std::span<Sink* const> ScriptLog::open(const std::filesystem::path& directory,
                                       std::optional<long> resumed_step) {
  if (directory.empty()) return sinks_;
  std::filesystem::create_directories(directory);
  sinks_.push_back(&files_.emplace(directory, resumed_step));
  return sinks_;
}

void ScriptLog::on_start(const RunInfo& info) {
  summary_.info = info;
  if (generation_ > 1) summary_.info.warnings.clear();  // another rank has reported them
}

void ScriptLog::on_finish(const Summary& summary) {
  std::vector<std::string> warnings = std::move(summary_.info.warnings);
  summary_ = summary;
  summary_.info.warnings = std::move(warnings);
}

}  // namespace tacit
