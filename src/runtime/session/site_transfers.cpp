#include "session/site_transfers.h"

#include <algorithm>

#include "base/error.h"

namespace tacit {

void SiteTransfers::download(const LoopSettings& settings) {
  const auto poll = [&](const ModelDownload::Progress& progress) {
    if (settings.on_download) settings.on_download(progress);
    if (settings.interrupted && settings.interrupted())
      fail<ErrorKind::interrupted>("the download of the job's model was interrupted");
  };
  auto transfer = std::make_unique<ModelDownload>(site_);
  transfer->run([this] { return backend_.connect_to_source(); }, poll);
  download_ = std::move(transfer);
}

void SiteTransfers::follow_rounds() {
  if (download_) download_->apply_rounds();
}

void SiteTransfers::end_download() {
  follow_rounds();
  download_.reset();
}

void SiteTransfers::serve() {
  for (auto& connection : backend_.accept_downloads()) uploads_.emplace_back(site_, std::move(connection));
  uploads_.remove_if([](ModelUpload& upload) { return !upload.advance(); });
}

std::optional<double> SiteTransfers::joining_bytes_per_s() const {
  std::optional<double> lowest;
  for (const ModelUpload& upload : uploads_) {
    if (const auto rate = upload.bytes_per_s()) lowest = std::min(*rate, lowest.value_or(*rate));
  }
  return lowest;
}

}  // namespace tacit
