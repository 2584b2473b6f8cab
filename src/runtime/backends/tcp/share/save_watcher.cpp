#include "backends/tcp/share/save_watcher.h"

#include <algorithm>

namespace tacit::tcp {

Manifest without_logs(Manifest files) {
  std::erase_if(files, [](const Entry& file) {
    const std::string& name = file.name;
    const auto ends_with = [&](const char* end) { return name.ends_with(end); };
    const std::initializer_list<const char*> ends = {".log",   ".out",   ".err",   ".csv",
                                                     ".jsonl", ".wandb", "log.txt"};
    return std::ranges::any_of(ends, ends_with) || name.find("tfevents") != std::string::npos;
  });
  return files;
}

bool SaveWatcher::observe(const Observation& now) {
  if (now.files != first_.files || now.has_writer || first_.has_writer) {
    const auto changed = std::ranges::mismatch(now.files, first_.files).in1;
    if (changed != now.files.end()) last_change_ = *changed;
    first_ = now;
  }
  return !now.files.empty() && now.steps > first_.steps && now.time_s >= first_.time_s + settle_s;
}

}  // namespace tacit::tcp
