#include "backends/tcp/share/share_server.h"

#include <fcntl.h>
#include <fmt/format.h>

#include <algorithm>

#include "backends/tcp/share/conflict.h"
#include "backends/tcp/share/save_watcher.h"
#include "base/system.h"

namespace tacit::tcp {

ShareServer::ShareServer(ShareSettings settings, ShareCallbacks callbacks)
    : settings_(std::move(settings)),
      callbacks_(std::move(callbacks)),
      watcher_(std::bind_front(&ShareServer::watch, this)) {}

void ShareServer::serve(std::uint64_t machine, int socket) {
  const MutexLock lock(mutex_);
  clients_.remove_if([](const Downloader& client) { return client.is_done; });
  Downloader& client = clients_.emplace_back();
  client.machine = machine;
  client.thread = std::jthread([this, socket, &client](const std::stop_token& stop) {
    try {
      answer(client, ShareConnection(socket, stop), stop);
    } catch (const std::exception& error) {
      const auto* const known = dynamic_cast<const RuntimeError*>(&error);
      if (known != nullptr && known->kind() == ErrorKind::io)
        callbacks_.notify(fmt::format("--share: {}", error.what()));
    }
    const MutexLock own_lock(mutex_);
    client.offered.reset();
    client.is_done = true;
  });
}

bool ShareServer::on_step(std::uint64_t min_save_bytes) {
  is_chosen_ = false;
  min_save_bytes_ = std::max<std::uint64_t>(min_save_bytes, 1);
  ++steps_;
  return has_just_saved_.exchange(false);
}

void ShareServer::on_finished() {
  try {
    Mirror::record_finish(settings_);
  } catch (const std::exception& error) {
    callbacks_.notify(fmt::format("--share: {}", error.what()));
  }
}

bool ShareServer::is_prepared(std::uint64_t machine) const {
  const MutexLock lock(mutex_);
  return std::ranges::any_of(clients_, [machine](const Downloader& client) {
    return client.machine == machine && client.is_prepared && !client.is_done;
  });
}

bool ShareServer::is_sending() const {
  const MutexLock lock(mutex_);
  return std::ranges::any_of(clients_, [](const Downloader& client) { return client.offered != nullptr; });
}

std::string ShareServer::checkpoint() const {
  const MutexLock lock(mutex_);
  return latest_time_;
}

void ShareServer::watch(const std::stop_token& stop) {
  constexpr double retry_s = 10, patience_s = 600;
  constexpr double pause_per_scan = 50;  // limits the load from a large directory
  SaveWatcher watcher(settings_.settle_s);
  double settled_s = monotonic_seconds();
  for (double pause_s = 0; sleep_unless_stopped(pause_s, stop);) {
    try {
      const double begin_s = monotonic_seconds();
      const Manifest files = without_logs(scan(settings_.roots));
      const bool is_new = !files.empty() && size_of(files) >= min_save_bytes_ && !is_known(files);
      const auto is_written = [&](const ManifestEntry& file) {
        return file.is_file() && has_writer(file.path(settings_.roots));
      };
      const auto written = is_new ? std::ranges::find_if(files, is_written) : files.end();
      const double now_s = monotonic_seconds();
      pause_s = std::clamp(pause_per_scan * (now_s - begin_s), settings_.poll_s, retry_s);
      const bool is_complete = watcher.observe({files, written != files.end(), steps_, now_s});
      if (!is_new || steps_ == 0) settled_s = now_s;
      if (is_new) has_just_saved_ = false;
      if (is_new && is_complete) take_snapshot(files, stop);
      if (now_s > settled_s + patience_s && !is_known(files)) {
        const ManifestEntry& cause = written != files.end() ? *written : watcher.last_change();
        callbacks_.notify(
            fmt::format("no checkpoint has been mirrored for ten minutes, because {} is still being written",
                        cause.path(settings_.roots).string()));
        settled_s = now_s;
      }
    } catch (const std::exception& error) {
      if (!stop.stop_requested())
        callbacks_.notify(fmt::format("the checkpoint is not mirrored: {}", error.what()));
      pause_s = retry_s;
    }
  }
}

bool ShareServer::is_known(const Manifest& files) const {
  const MutexLock lock(mutex_);
  return files == known_;
}

Manifest ShareServer::listed() const {
  const MutexLock lock(mutex_);
  return listed_;
}

bool ShareServer::is_unverified(const ManifestEntry& file) const {
  const MutexLock lock(mutex_);
  const ManifestEntry* const earlier = find_path(unverified_, file);
  return earlier != nullptr && has_same_status(*earlier, file);
}

bool ShareServer::is_unchanged(Manifest files) const {
  for (ManifestEntry& file : files) file.digest.clear();
  return without_logs(scan(settings_.roots)) == without_logs(files);
}

// Has no effect if the script begins another save meanwhile.
void ShareServer::take_snapshot(const Manifest& complete, const std::stop_token& stop) {
  Mirror mirror(settings_, stop);
  Manifest files = scan(settings_.roots);
  if (without_logs(files) != complete) return;
  const SharedCheckpoint latest = mirror.checkpoint(Mirror::Version::latest).value_or(SharedCheckpoint());
  reuse_digests(files, listed());
  if (latest.save.source == mirror.id()) reuse_digests(files, latest.files);
  Manifest changed = without_logs(files);
  std::erase_if(changed, [&](const ManifestEntry& file) {
    const ManifestEntry* const mirrored = find_path(latest.files, file);
    return !file.is_file() || (mirrored != nullptr && mirrored->digest == file.digest);
  });
  const bool has_unverified = std::erase_if(changed, std::bind_front(&ShareServer::is_unverified, this)) > 0;
  const bool is_new_save = size_of(changed) >= min_save_bytes_;
  // Only a save may replace the checkpoint with files that may be torn, or that lack it.
  if (!is_new_save && (has_unverified || !latest.survives_in(files))) {
    const MutexLock lock(mutex_);
    known_ = complete;
    return;
  }
  try {
    import_files(mirror, files);
  } catch (const RuntimeError&) {
    mirror.collect(offered_files());
    if (is_unchanged(complete)) throw;
    return;
  }
  if (!is_unchanged(complete)) return;
  Save save = latest.save;
  if (is_new_save) {
    reuse_digests(changed, files);
    save = {.files = changed, .min_bytes = min_save_bytes_};
    save.follow(latest.save);
  }
  save.source = mirror.id();
  const SharedCheckpoint checkpoint{files, save};
  mirror.commit(checkpoint);
  {
    const MutexLock lock(mutex_);
    known_ = complete;
    latest_ = std::make_shared<const Offer>(Offer{files, save});
    latest_complete_s_ = monotonic_seconds();
    latest_id_ = id_of(files);
    latest_time_ = checkpoint.time();
  }
  has_just_saved_ = is_new_save;
  mirror.collect(offered_files());
}

// Completes their digests.
void ShareServer::import_files(Mirror& mirror, Manifest& files) {
  reuse_digests(files, imported_);
  mirror.reserve(files, offered_files());
  for (ManifestEntry& file : files) {
    const bool has_object =
        !file.digest.empty() && std::filesystem::exists(Mirror::object(settings_.mirror, file));
    if (file.is_file() && !has_object) file.digest = mirror.import(file);
  }
  imported_ = files;
}

void ShareServer::answer(Downloader& client, const ShareConnection& connection, const std::stop_token& stop) {
  std::shared_ptr<const Offer> offered;
  bool is_current = false;
  for (;;) {
    const auto request = connection.receive<ShareRequest>();
    if (request.kind == ShareRequest::content) {
      if (!offered) return;
      const auto file = std::ranges::find(offered->files, request.digest, &ManifestEntry::digest);
      if (file == offered->files.end() || !file->is_file() || request.offset > file->size) return;
      const File source(is_current ? file->path(settings_.roots) : Mirror::object(settings_.mirror, *file),
                        O_RDONLY);
      source.read(request.offset, file->size, std::bind_front(&ShareConnection::send_bytes, &connection),
                  stop);
      continue;
    }
    is_current = request.kind == ShareRequest::current_files;
    try {
      offered = is_current ? list_current_files(stop) : nullptr;
    } catch (const std::exception& error) {
      return connection.send(Offer{.error = error.what()});
    }
    if (is_current && !offered) return;
    Offer reply;
    {
      const MutexLock lock(mutex_);
      if (!is_current && request.digest != latest_id_) offered = latest_;
      client.offered = offered;
      client.is_prepared = client.is_prepared || !request.digest.empty() || !latest_;
      if (offered) reply = *offered;
      reply.age_s = monotonic_seconds() - latest_complete_s_;
    }
    if (offered && !is_current && is_unchanged(offered->files)) reply.age_s = 0;
    connection.send(reply);
  }
}

std::shared_ptr<const Offer> ShareServer::list_current_files(const std::stop_token& stop) {
  const MutexLock listing(listing_mutex_);
  Mirror mirror(settings_, stop);
  const std::optional<SharedCheckpoint> latest = mirror.checkpoint(Mirror::Version::latest);
  if (latest && !survives_in_paths(*latest, mirror, settings_.roots, stop)) {
    report_missing(*latest, settings_);
    return nullptr;
  }
  if (mirror.take_choice()) is_chosen_ = true;
  Save save = latest ? latest->save : Save();
  save.source = mirror.id();
  Ledger ledger = mirror.ledger();
  ledger.source = save.source;
  mirror.set_ledger(ledger);
  period_.emplace(settings_.mirror);

  Manifest files = scan(settings_.roots);
  const bool may_be_torn = !mirror.has_finished_with(files);
  for (std::uint32_t root = 0; root < settings_.roots.size(); ++root) {
    if (std::ranges::count(files, root, &ManifestEntry::root) > 0) continue;
    callbacks_.notify(
        fmt::format("--share has nothing to copy yet, because {} {}", settings_.roots[root].string(),
                    std::filesystem::exists(settings_.roots[root]) ? "is empty" : "does not exist"));
  }
  reuse_digests(files, listed());
  if (latest && latest->save.source == save.source) reuse_digests(files, latest->files);
  for (ManifestEntry& file : files) {
    if (file.is_file() && file.digest.empty())
      file.digest = digest_of(file.path(settings_.roots), file.size, stop);
  }
  for (const OtherCheckpoint& other : mirror.find_lost_in_others(files)) {
    if (!is_chosen_) {
      report_missing(other.checkpoint, other.settings);
      return nullptr;
    }
    callbacks_.notify(describe_retirement(other.checkpoint, other.settings));
    Mirror::retire(other);
  }
  const MutexLock lock(mutex_);
  listed_ = files;
  latest_time_ = latest ? latest->time() : "";
  unverified_ = latest ? without_logs(files) : Manifest();
  const std::set<std::string> verified = contents_of(latest ? latest->files : Manifest());
  std::erase_if(unverified_,
                [&](const ManifestEntry& file) { return !file.is_file() || verified.contains(file.digest); });
  const bool is_restart = latest_ != nullptr;
  if (may_be_torn && !unverified_.empty() && (is_restart || size_of(unverified_) >= save.min_bytes)) {
    callbacks_.notify(fmt::format(
        "the shared files have changed since the complete checkpoint of {}. If the script cannot resume from "
        "them, stop the job, and run this on each machine:\n  {}",
        latest_time_, settings_.restore_command()));
  }
  return std::make_shared<const Offer>(Offer{.files = std::move(files),
                                             .save = save,
                                             .is_chosen = is_chosen_,
                                             .keep_command = settings_.restore_command({"--keep"})});
}

void ShareServer::report_missing(const SharedCheckpoint& checkpoint, const ShareSettings& owner) const {
  callbacks_.on_conflict(fmt::format(
      "the job has not started, because the complete checkpoint of {} is missing from {} on the first "
      "machine.\nTo continue from its mirror, run this on the first machine, and start the job again:\n  "
      "{}\nTo continue without that checkpoint, run this instead:\n  {}",
      checkpoint.time(), owner.names, owner.restore_command(), settings_.restore_command({"--keep"})));
}

Manifest ShareServer::offered_files() const {
  const MutexLock lock(mutex_);
  Manifest files;
  for (const Downloader& client : clients_) {
    if (client.offered) files.insert(files.end(), client.offered->files.begin(), client.offered->files.end());
  }
  return files;
}

}  // namespace tacit::tcp
