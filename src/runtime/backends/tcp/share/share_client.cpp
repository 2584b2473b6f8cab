#include "backends/tcp/share/share_client.h"

#include <fmt/format.h>

#include "base/progress_bar.h"

namespace tacit::tcp {

ShareClient::ShareClient(const std::vector<std::string>& paths, std::function<int()> connect,
                         std::function<void(const std::string&)> notify)
    : names_(fmt::format("{}", fmt::join(paths, ", "))),
      roots_(make_roots(paths)),
      directory_(mirror_directory(paths)),
      connect_(std::move(connect)),
      notify_(std::move(notify)),
      worker_(std::bind_front(&ShareClient::run, this)) {}

// An interrupted download of the same files continues where it was.
void ShareClient::begin_start() {
  worker_ = {};
  has_started_ = true;
  state_.is_starting = true;
  state_.error.clear();
  worker_ = std::jthread(std::bind_front(&ShareClient::run, this));
}

ShareClient::State ShareClient::state() const {
  const std::lock_guard lock(mutex_);
  return state_;
}

void ShareClient::run(const std::stop_token& stop) {
  constexpr double reconnect_s = 1, retry_s = 10;
  for (double pause_s = 0; sleep_unless_stopped(pause_s, stop);) {
    try {
      const ShareConnection server(connect_(), stop);
      if (state().is_starting) copy_current_files(server, stop);
      follow_checkpoints(server, stop);
    } catch (const std::exception& error) {
      const auto* const known = dynamic_cast<const Error*>(&error);
      const bool is_transient =
          stop.stop_requested() || (known != nullptr && known->kind() == ErrorKind::peer_lost);
      pause_s = is_transient ? reconnect_s : retry_s;
      if (is_transient) continue;
      const std::lock_guard lock(mutex_);
      if (std::exchange(state_.is_starting, false)) {
        state_.error = fmt::format("--share cannot copy {}: {}", names_, error.what());
      } else {
        notify_(fmt::format("the checkpoint is not mirrored: {}", error.what()));
      }
    }
  }
}

void ShareClient::copy_current_files(const ShareConnection& server, const std::stop_token& stop) {
  const Offer offer = request(server, {.kind = ShareRequest::current_files});
  const Manifest& files = offer.files;
  if (without_logs(files).empty()) warn_of_earlier_checkpoint(stop);
  if (!files.empty()) {
    Mirror mirror(directory_, roots_, stop);
    const auto fetch = [&](const Manifest& needed) { download(server, mirror, needed, "copying " + names_); };
    // On shared storage, the first machine has already moved the later files.
    if (offer.is_rollback && !missing_from(files, without_logs(scan(roots_))).empty()) {
      fetch(files);
      mirror.restore(files, [this](const std::filesystem::path& place) {
        notify_("the job returns to an earlier checkpoint; moved the later files to " + place.string());
      });
    } else {
      mirror.install(files, fetch);
    }
  }
  const std::lock_guard lock(mutex_);
  state_.is_starting = false;
}

void ShareClient::warn_of_earlier_checkpoint(const std::stop_token& stop) const {
  if (!std::filesystem::exists(directory_)) return;
  if (const auto files = Mirror(directory_, roots_, stop).manifest(Mirror::Version::latest)) {
    notify_(fmt::format(
        "the first machine has no checkpoint, but this one's mirror has that of {}. To resume from it, stop "
        "the job before it saves, run `tacit restore` here, and make this machine the first",
        time_of(*files)));
  }
}

void ShareClient::follow_checkpoints(const ShareConnection& server, const std::stop_token& stop) {
  constexpr double interval_s = 0.5;
  do {
    const Offer offer = request(server, {.kind = ShareRequest::checkpoint, .digest = mirrored_id_});
    const Manifest& files = offer.files;
    if (files.empty()) continue;
    Mirror mirror(directory_, roots_, stop);
    mirror.reserve(files, {});
    mirror.import_identical(files);
    // A bar would disturb the script's output.
    download(server, mirror, files, has_started_ ? "" : "mirroring " + names_);
    mirror.commit(files, mirrored_id_.empty() || offer.saves != mirrored_saves_);
    mirror.collect({});
    mirrored_id_ = id_of(files);
    mirrored_saves_ = offer.saves;
    const std::lock_guard lock(mutex_);
    state_.checkpoint = time_of(files);
  } while (sleep_unless_stopped(interval_s, stop));
}

Offer ShareClient::request(const ShareConnection& server, const ShareRequest& request) const {
  server.send(request);
  auto offer = server.receive<Offer>();
  if (!offer.error.empty()) fail("on the first machine, {}", offer.error);
  validate(offer.files, roots_);
  return offer;
}

void ShareClient::download(const ShareConnection& server, Mirror& mirror, const Manifest& files,
                           const std::string& label) {
  const std::uint64_t total = mirror.missing_bytes(files);
  if (total > 0) mirror.reserve(files, {});
  std::optional<ProgressBar> bar;
  if (total > 0 && !label.empty()) bar.emplace(label, total);
  std::uint64_t done = 0;
  const auto source = [&](const Entry& file, std::uint64_t offset, const ByteSink& sink) {
    server.send(ShareRequest{ShareRequest::content, file.digest, offset});
    server.receive_bytes(file.size - offset, [&](std::string_view bytes) {
      sink(bytes);
      done += bytes.size();
      if (bar) bar->update(done);
    });
  };
  for (const Entry& file : files) mirror.receive(file, source);
}

}  // namespace tacit::tcp
