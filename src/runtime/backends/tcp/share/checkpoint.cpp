#include "backends/tcp/share/checkpoint.h"

#include <algorithm>

#include "base/system.h"

namespace tacit::tcp {

std::uint64_t make_id() {
  return std::stoull(random_hex(sizeof(std::uint64_t)), nullptr, 16) | 1;
}

bool Save::includes(const Save& other) const {
  return std::ranges::count(history, other.id()) > 0;
}

void Save::follow(const Save& earlier) {
  history = earlier.history;
  history.push_back(make_id());
}

Save find_last_save(const Manifest& files, std::uint64_t min_bytes) {
  Save save{.min_bytes = min_bytes};
  Manifest newest_first = without_logs(files);
  std::ranges::sort(newest_first, std::greater(), &Entry::modified_ns);
  std::uint64_t size = 0;
  for (const Entry& file : newest_first) {
    save.time_ns = file.modified_ns;
    size += file.size;
    if (size >= min_bytes) break;
  }
  return save;
}

bool Checkpoint::survives_in(const Manifest& others) const {
  Manifest last_save = files;
  std::erase_if(last_save, [this](const Entry& file) { return file.modified_ns < save.time_ns; });
  const std::set<std::string> saved = contents_of(last_save);
  Manifest surviving = without_logs(others);
  std::erase_if(surviving, [&](const Entry& file) {
    return file.modified_ns <= save.time_ns && !saved.contains(file.digest);
  });
  return size_of(surviving) >= save.min_bytes;
}

}  // namespace tacit::tcp
