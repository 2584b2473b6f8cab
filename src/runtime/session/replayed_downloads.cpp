#include "session/replayed_downloads.h"

#include <array>
#include <thread>

#include "backends/replay_backend.h"
#include "kernels/crc32c.h"

namespace tacit {

ReplayedDownloads::ReplayedDownloads(DecisionLog& log, SharedState& state)
    : log_(log), state_(state), initial_id_(state.log.version().id) {
  if (log.mode() != DecisionLog::Mode::replay) return;
  for (const auto& file : std::filesystem::directory_iterator(log.file().parent_path())) {
    if (file.path().extension() != log.file().extension()) continue;
    for (DecisionLog other(file, DecisionLog::Mode::replay); other.peek(); other.skip()) {
      if (other.peek()->topic == "download") wanted_steps_.insert(other.peek()->number(0));
    }
  }
}

void ReplayedDownloads::upload() {
  const ModelVersion version = state_.log.version();
  const auto step = static_cast<double>(version.step);
  if (!wanted_steps_.contains(step) || (version.id == uploaded_.id && version.step == uploaded_.step)) return;
  uploaded_ = version;
  const std::vector<float> values = read_state();
  const auto bytes = std::as_bytes(std::span(values));
  const std::filesystem::path file = file_of(step, crc32c(bytes));
  // A site that is just installing this state does not have its id yet.
  if (!std::filesystem::exists(file)) publish_file(file, std::as_bytes(std::span(&version, 1)), bytes);
}

void ReplayedDownloads::finish_download(const std::function<void()>& poll) {
  constexpr double refused = -1;  // the site has kept its own state
  if (log_.mode() == DecisionLog::Mode::off) return;
  std::vector<float> values = read_state();
  const auto bytes = std::as_writable_bytes(std::span(values));
  ModelVersion version = state_.log.version();
  std::array logged = {version.id == initial_id_ ? refused : static_cast<double>(version.step),
                       static_cast<double>(crc32c(bytes))};
  log_.reproduce("download", logged);
  const auto [step, checksum] = logged;
  if (log_.mode() == DecisionLog::Mode::write || step == refused) return;
  while (
      !read_published_file(file_of(step, checksum), std::as_writable_bytes(std::span(&version, 1)), bytes)) {
    poll();
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  }
  state_.install(buffer_of(values), version);
}

std::vector<float> ReplayedDownloads::read_state() const {
  std::vector<float> values(state_.log.elements());
  state_.read(0, buffer_of(values));
  return values;
}

std::filesystem::path ReplayedDownloads::file_of(double step, double checksum) const {
  return log_.exchange_directory() / fmt::format("state-{:.0f}-{:.0f}", step, checksum);
}

}  // namespace tacit
