#include "backends/tcp/share/save_watcher.h"

#include <algorithm>

namespace tacit::tcp {

bool SaveWatcher::observe(const Observation& now) {
  if (now.files != first_.files || now.has_writer || first_.has_writer) {
    const auto changed = std::ranges::mismatch(now.files, first_.files).in1;
    if (changed != now.files.end()) last_change_ = *changed;
    first_ = now;
  }
  return !now.files.empty() && now.steps > first_.steps && now.time_s >= first_.time_s + settle_s_;
}

}  // namespace tacit::tcp
