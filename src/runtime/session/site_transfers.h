// A site's download of the job's model, and its uploads to joining sites.
#pragma once

#include <list>
#include <optional>

#include "backends/process_backend.h"
#include "session/loop_settings.h"
#include "session/replayed_downloads.h"

namespace tacit {

// Advances only during its calls, which must not be made in a pass.
class SiteTransfers {
 public:
  // `backend` must outlive this object.
  explicit SiteTransfers(ProcessBackend& backend) : backend_(backend) {}

  // Sets the state to transfer. Call it first.
  void set_site(TransferSite site);

  // Downloads the model, with the callbacks in `settings`. See ModelDownload::run.
  void download(const LoopSettings& settings);
  // Applies the rounds that have arrived since a download, while the site awaits its admission.
  void follow_rounds();
  void end_download(const LoopSettings& settings);

  // Accepts joining sites, and continues all uploads without waiting.
  void serve();
  // Reports that a pass may have changed the state.
  void after_pass();
  // Returns whether a finished job should wait for an upload, which it does until `until_s` at most.
  [[nodiscard]] bool is_worth_waiting(double until_s);
  // Stops serving the current uploads, and returns them.
  [[nodiscard]] std::list<ModelUpload> take_uploads() { return std::exchange(uploads_, {}); }
  // See ModelStorage::joining_bytes_per_s.
  [[nodiscard]] std::optional<double> joining_bytes_per_s() const;

 private:
  ProcessBackend& backend_;
  TransferSite site_{};
  std::unique_ptr<ModelDownload> download_;  // once it has caught up
  std::list<ModelUpload> uploads_;
  std::optional<ReplayedDownloads> replayed_;
};

}  // namespace tacit
