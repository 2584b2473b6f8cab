#include "backends/tcp/share/share_client.h"

#include <fmt/format.h>

#include "base/progress_bar.h"
#include "base/system.h"
#include "base/text.h"

namespace tacit::tcp {

ShareClient::ShareClient(ShareSettings settings, std::function<int()> connect, ShareCallbacks callbacks)
    : settings_(std::move(settings)),
      connect_(std::move(connect)),
      callbacks_(std::move(callbacks)),
      worker_(std::bind_front(&ShareClient::run, this)) {}

// An interrupted download of the same files continues where it was.
void ShareClient::begin_start() {
  worker_ = {};
  has_started_ = true;
  {
    const MutexLock lock(mutex_);
    state_.is_starting = true;
    state_.error.clear();
  }
  worker_ = std::jthread(std::bind_front(&ShareClient::run, this));
}

void ShareClient::end_start() {
  const MutexLock lock(mutex_);
  if (period_) period_->end();
  period_.reset();
}

ShareClient::ClientStatus ShareClient::state() const {
  const MutexLock lock(mutex_);
  return state_;
}

void ShareClient::run(const std::stop_token& stop) {
  constexpr double reconnect_s = 1, retry_s = 10;
  for (double pause_s = 0; sleep_unless_stopped(pause_s, stop);) {
    try {
      const ShareConnection server(connect_(), stop);
      if (state().is_starting && !copy_current_files(server, stop)) return;
      while (mirror_checkpoint(server, stop) && sleep_unless_stopped(settings_.poll_s, stop)) {
      }
      return;
    } catch (const std::exception& error) {
      const auto* const known = dynamic_cast<const RuntimeError*>(&error);
      const bool is_transient =
          stop.stop_requested() || (known != nullptr && known->kind() == ErrorKind::peer_lost);
      pause_s = is_transient ? reconnect_s : retry_s;
      if (is_transient) continue;
      const MutexLock lock(mutex_);
      if (std::exchange(state_.is_starting, false)) {
        state_.error = fmt::format("--share cannot copy {}: {}", settings_.names, error.what());
      } else {
        callbacks_.notify(fmt::format("the checkpoint is not mirrored: {}", error.what()));
      }
    }
  }
}

bool ShareClient::copy_current_files(const ShareConnection& server, const std::stop_token& stop) {
  const Manifest earlier = scan(settings_.roots);
  const Offer offer = request(server, {.kind = ShareRequest::current_files});
  Mirror mirror(settings_, stop);
  mirror.take_choice();  // which would have counted only on the first machine
  Manifest abandoned;
  if (offer.is_chosen) {
    const ConflictFinder finder(settings_, mirror, offer, stop);
    abandoned = finder.find_abandoned_files();
    if (const auto lost = finder.find_lost_checkpoint()) {
      callbacks_.notify(describe_retirement(*lost, settings_));
      mirror.retire_latest();
    }
    for (const OtherCheckpoint& other : mirror.find_lost_in_others(offer.files)) {
      callbacks_.notify(describe_retirement(other.checkpoint, other.settings));
      Mirror::retire(other);
    }
  }

  SharedPaths paths(settings_, mirror, callbacks_.notify, stop);
  Manifest outdated = paths.find_outdated(offer.files);
  std::erase_if(outdated, [&](const ManifestEntry& file) {
    if (!is_being_written(file, earlier)) return false;
    callbacks_.notify(fmt::format("--share leaves {} as it is, because a process is writing to it",
                                  file.path(settings_.roots).string()));
    return true;
  });
  if (const auto conflict = offer.is_chosen ? std::nullopt : find_conflict(mirror, offer, outdated, stop)) {
    callbacks_.on_conflict(fmt::format(
        "the job has not started, because {} has {}.\nTo continue from there, {}\nTo continue from the first "
        "machine's files instead, run this on the first machine, and start the job again:\n  {}",
        host_name(), conflict->problem, conflict->takeover, offer.keep_command));
    return false;
  }
  paths.install(offer, outdated, abandoned, [&](const Manifest& needed) {
    download(server, mirror, needed, "copying " + settings_.names);
  });

  const std::optional<SharedCheckpoint> latest = mirror.checkpoint(Mirror::Version::latest);
  const MutexLock lock(mutex_);
  period_.emplace(settings_.mirror);
  state_.checkpoint = latest ? latest->time() : "";
  state_.is_starting = false;
  return true;
}

// On shared storage, a log of the first machine may have grown since it was listed.
bool ShareClient::is_being_written(const ManifestEntry& file, const Manifest& earlier) const {
  const ManifestEntry* const before = find_path(earlier, file);
  const std::optional<ManifestEntry> now = read_status(file, settings_.roots);
  if (!file.is_file() || before == nullptr || !now) return false;
  return !has_same_status(*before, *now) || has_writer(file.path(settings_.roots));
}

std::optional<ShareClient::Conflict> ShareClient::find_conflict(Mirror& mirror, const Offer& offer,
                                                                const Manifest& outdated,
                                                                const std::stop_token& stop) const {
  const ConflictFinder finder(settings_, mirror, offer, stop);
  const SharedPaths paths(settings_, mirror, callbacks_.notify, stop);
  const auto about_file = [this](const ManifestEntry& file, const char* reason) {
    const std::filesystem::path path = file.path(settings_.roots);
    return Conflict{fmt::format("{} of {}, which {}", path.string(), format_time(file.modified_ns), reason),
                    path, ""};
  };
  const auto about_checkpoint = [](const SharedCheckpoint& checkpoint, const ShareSettings& owner) {
    return Conflict{
        fmt::format("a complete checkpoint of {}, which the first machine lacks", checkpoint.time()),
        owner.mirror, ""};
  };
  Conflict conflict;
  std::string restore;  // the command, if the checkpoint is only in a mirror
  if (const auto checkpoint = finder.find_lost_checkpoint()) {
    conflict = about_checkpoint(*checkpoint, settings_);
    if (!survives_in_paths(*checkpoint, mirror, settings_.roots, stop)) restore = settings_.restore_command();
  } else if (const auto others = mirror.find_lost_in_others(offer.files); !others.empty()) {
    conflict = about_checkpoint(others.front().checkpoint, others.front().settings);
    restore = others.front().settings.restore_command();
  } else if (const auto copy = finder.find_lost_copy(paths)) {
    conflict = about_file(*copy, "the first machine lacks");
  } else if (const auto file = finder.find_newer_file(paths, outdated)) {
    conflict = about_file(*file, "is newer than the first machine's, and differs");
  } else {
    return std::nullopt;
  }

  if (settings_.launch_command.empty()) {
    conflict.takeover = fmt::format("start the job with {} as --node-rank 0 and --master-addr", host_name());
    conflict.takeover += restore.empty() ? "." : ", after you have run this there:\n  " + restore;
  } else {
    conflict.takeover = fmt::format(
        "run this on {}, which then becomes the first machine:\n  {} && {}", host_name(),
        restore.empty() ? "cd " + shell_quote(settings_.directory) : restore, settings_.launch_command);
  }
  return conflict;
}

// On shared storage, the files that are newer than `complete_ns` may be the first machine's next save.
bool ShareClient::may_join(Mirror& mirror, const Offer& offer, std::int64_t complete_ns,
                           const std::stop_token& stop) const {
  Manifest outdated = without_logs(offer.files);
  std::erase_if(outdated, [&](const ManifestEntry& file) {
    return has_same_content(file, settings_.roots, stop) ||
           read_status(file, settings_.roots).value_or(ManifestEntry()).modified_ns > complete_ns;
  });
  const std::optional<Conflict> conflict = find_conflict(mirror, offer, outdated, stop);
  if (!conflict) return true;
  const std::string new_name = fmt::format("{}.{}", conflict->path.filename().string(), random_hex(2));
  callbacks_.on_conflict(fmt::format(
      "this machine cannot join the running job, because it has {}.\nTo join anyway, move that away, and "
      "repeat this machine's command:\n  {}\nTo continue from there instead, stop the job, and {}",
      conflict->problem, shell_words({"mv", conflict->path, settings_.directory / new_name}),
      conflict->takeover));
  return false;
}

bool ShareClient::mirror_checkpoint(const ShareConnection& server, const std::stop_token& stop) {
  const std::int64_t request_ns = wall_clock_ns();
  const Offer offer = request(server, {.kind = ShareRequest::checkpoint, .digest = mirrored_id_});
  if (offer.files.empty()) return true;
  const std::int64_t complete_ns = request_ns - to_duration(offer.age_s).count();
  SharedCheckpoint checkpoint{offer.files, offer.save, without_logs(scan(settings_.roots))};
  std::erase_if(checkpoint.local_files, [&](const ManifestEntry& file) {
    return file.modified_ns > complete_ns || find_path(offer.files, file);
  });

  Mirror mirror(settings_, stop);
  const std::optional<SharedCheckpoint> latest = mirror.checkpoint(Mirror::Version::latest);
  // A machine that shares this mirror may have committed a later save meanwhile.
  if (latest && latest->save.id() != offer.save.id() && latest->save.includes(offer.save)) return true;
  if (!has_started_ && mirrored_id_.empty() && !may_join(mirror, offer, complete_ns, stop)) return false;
  mirror.reserve(offer.files, {});
  mirror.import_identical(offer.files);
  // A bar would disturb the script's output.
  download(server, mirror, offer.files, has_started_ ? "" : "mirroring " + settings_.names);
  mirror.commit(checkpoint);
  mirror.collect({});
  mirrored_id_ = id_of(offer.files);
  const MutexLock lock(mutex_);
  state_.checkpoint = checkpoint.time();
  return true;
}

Offer ShareClient::request(const ShareConnection& server, const ShareRequest& request) const {
  server.send(request);
  auto offer = server.receive<Offer>();
  if (!offer.error.empty()) fail("on the first machine, {}", offer.error);
  validate(offer.files, settings_.roots);
  return offer;
}

void ShareClient::download(const ShareConnection& server, Mirror& mirror, const Manifest& files,
                           const std::string& label) {
  const std::uint64_t total = mirror.missing_bytes(files);
  if (total > 0) mirror.reserve(files, {});
  std::optional<ProgressBar> bar;
  if (total > 0 && !label.empty()) bar.emplace(label, total);
  std::uint64_t done = 0;
  const auto source = [&](const ManifestEntry& file, std::uint64_t offset, const ByteSink& sink) {
    server.send(ShareRequest{ShareRequest::content, file.digest, offset});
    server.receive_bytes(file.size - offset, [&](std::string_view bytes) {
      sink(bytes);
      done += bytes.size();
      if (bar) bar->update(done);
    });
  };
  for (const ManifestEntry& file : files) mirror.receive(file, source);
}

}  // namespace tacit::tcp
