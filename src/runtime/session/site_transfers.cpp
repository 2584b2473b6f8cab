#include "session/site_transfers.h"

#include <algorithm>

#include "base/error.h"

namespace tacit {
namespace {

void poll_download(const LoopSettings& settings) {
  if (settings.interrupted && settings.interrupted())
    fail<ErrorKind::interrupted>("the download of the job's model was interrupted");
}

}  // namespace

void SiteTransfers::set_site(TransferSite site) {
  site_ = std::move(site);
  if (site_.state != nullptr) replayed_.emplace(backend_.decisions(), *site_.state);
}

void SiteTransfers::download(const LoopSettings& settings) {
  const auto poll = [&](const ModelDownload::Progress& progress) {
    if (settings.on_download) settings.on_download(progress);
    poll_download(settings);
  };
  auto transfer = std::make_unique<ModelDownload>(site_);
  if (backend_.decisions().mode() != DecisionLog::Mode::replay)
    transfer->run([this] { return backend_.connect_to_source(); }, poll);
  download_ = std::move(transfer);
}

void SiteTransfers::follow_rounds() {
  if (download_) download_->apply_rounds();
}

void SiteTransfers::end_download(const LoopSettings& settings) {
  if (!download_) return;
  follow_rounds();
  download_.reset();
  replayed_->finish_download([&] { poll_download(settings); });
}

void SiteTransfers::after_pass() {
  if (replayed_ && !download_) replayed_->upload();
}

bool SiteTransfers::is_worth_waiting(double until_s) {
  double waits = std::ranges::any_of(uploads_, &ModelUpload::is_almost_done) && site_.now() < until_s ? 1 : 0;
  backend_.decisions().reproduce("upload", {&waits, 1});
  return waits != 0;
}

void SiteTransfers::serve() {
  after_pass();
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
