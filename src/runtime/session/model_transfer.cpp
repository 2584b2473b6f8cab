#include "session/model_transfer.h"

#include <algorithm>
#include <numeric>

#include "base/bytes.h"

namespace tacit {
namespace {

// A message consists of its kind, a value and a body.
enum class TransferKind : std::uint64_t {
  // From the receiver.
  request,  // a TransferRequest
  want,     // one byte per chunk, which is 1 if its checksum differs
  receipt,  // the size of a message that has arrived
  // From the source.
  round,      // from the log
  chunk,      // its index, and its values
  checksums,  // the ModelVersion, and the checksum of each chunk
  refusal,
  too_slow,   // the bytes per second that the receiver needs
  caught_up,  // follows the rounds that were logged while the receiver verified the model
  job_ended,
  part,  // of the next round
};

struct TransferRequest {
  std::uint64_t settings_hash;
  long long own_step;    // of the receiver's shared model
  ModelVersion version;  // of its download
  std::uint64_t end;     // of the elements that the receiver may have
};

constexpr double round_share = 0.25;  // of a transfer's bandwidth, at most
constexpr double max_quiet_s = 300;   // after which the other end counts as stuck, although it is connected
constexpr std::size_t max_window_bytes = 256 << 20;

template <class... Values>
Bytes transfer_message(TransferKind kind, ByteView body, const Values&... values) {
  Bytes message;
  append_message(message, body, kind, values...);
  return message;
}

struct TransferChunks {
  explicit TransferChunks(const SharedState& state)
      : elements(state.log.elements()),
        size(std::clamp<std::size_t>(elements / 128, 1 << 10, 1 << 18) / state.values_per_parameter() *
             state.values_per_parameter()),
        count((elements + size - 1) / size) {}

  [[nodiscard]] Chunk at(std::size_t index) const {
    return {index * size, std::min(size, elements - index * size)};
  }
  // Returns the end of the last chunk that is not wanted.
  [[nodiscard]] std::size_t end_without(const std::deque<std::size_t>& wanted) const {
    std::size_t end = count;
    for (auto last = wanted.rbegin(); last != wanted.rend() && *last + 1 == end; ++last) --end;
    return std::min(elements, end * size);
  }

  std::size_t elements, size, count;
};

// Returns the checksum of each chunk of `model`, or of the site's shared model if that is empty.
Checksums chunk_checksums(const TransferSite& site, Buffer model) {
  const TransferChunks chunks(*site.state);
  if (model.size == 0) return site.state->checksums({0, chunks.elements}, chunks.size);
  Checksums checksums(chunks.count);
  for (std::size_t index = 0; index < chunks.count; ++index) {
    const Chunk chunk = chunks.at(index);
    checksums[index] = model_checksum(chunk.offset, chunk.of(model).span());
  }
  return checksums;
}

}  // namespace

ModelUpload::ModelUpload(TransferSite site, std::unique_ptr<PeerConnection> connection)
    : site_(std::move(site)), connection_(std::move(connection)), busy_{site_.now()} {}

std::optional<double> ModelUpload::bytes_per_s() const {
  return queued_ ? std::optional(round_share * bytes_per_s_) : std::nullopt;
}

bool ModelUpload::is_almost_done() const {
  constexpr double max_s = 30;
  const std::size_t bytes = unconfirmed_bytes_ + (wanted_.size() + 2 * parts_.size()) * chunk_bytes_;
  return queued_ && static_cast<double>(bytes) < max_s * bytes_per_s_;
}

bool ModelUpload::advance() {
  try {
    while (const auto message = connection_->receive(0)) handle(*message);
  } catch (const Error&) {
    return false;
  }
  if (!queued_) return connection_->is_open();
  const auto rounds = site_.state->log.since(*std::exchange(queued_, site_.state->log.version().id));
  if (!rounds || !connection_->is_open() || site_.now() > last_message_s_ + max_quiet_s) return false;
  for (const RoundLog::Entry& entry : *rounds) {
    backlog_.push_back(entry.bytes);
    interval_.logged_bytes += entry.bytes->size();
    if (unconfirmed_bytes_ > 0) logged_bytes_ += entry.bytes->size();  // it competes with the transfer
  }
  measure_rate();
  skip_long_backlog();
  // The window must last until the next call.
  if (was_full_ && unconfirmed_bytes_ < window_bytes_ / 4)
    window_bytes_ = std::min(4 * window_bytes_, max_window_bytes);
  while (unconfirmed_bytes_ < window_bytes_ && stage_ != Stage::verifying && send_next()) {
  }
  was_full_ = unconfirmed_bytes_ >= window_bytes_;
  check_pace();
  return true;
}

void ModelUpload::handle(ByteView message) {
  last_message_s_ = site_.now();
  const auto kind = take_value<TransferKind>(message);
  if (site_.state == nullptr) {
    if (kind == TransferKind::request) send(transfer_message(TransferKind::refusal, {}));
    return;
  }
  const TransferChunks chunks(*site_.state);
  if (kind == TransferKind::request) {
    const auto request = take_value<TransferRequest>(message);
    const bool is_ahead = request.own_step > site_.state->log.version().step;
    if (request.settings_hash != site_.settings_hash || is_ahead)
      return send(transfer_message(TransferKind::refusal, {}));
    queued_ = site_.state->log.closest_to(request.version).id;
    end_ = std::min<std::size_t>(request.end, chunks.elements);
    chunk_bytes_ = sizeof(float) * chunks.size;
    window_bytes_ = 4 * chunk_bytes_;
  } else if (kind == TransferKind::want && message.size() == chunks.count && stage_ == Stage::verifying) {
    for (std::size_t index = 0; index < chunks.count; ++index) {
      if (message[index] != std::byte{0}) wanted_.push_back(index);
    }
    end_ = chunks.end_without(wanted_);
    stage_ = wanted_.empty() ? Stage::catching_up : Stage::copying;
  } else if (kind == TransferKind::receipt) {
    const auto bytes = take_value<std::uint64_t>(message);
    unconfirmed_bytes_ -= std::min(bytes, unconfirmed_bytes_);
    busy_.received_bytes += bytes;
    interval_.received_bytes += bytes;
  } else {
    fail("a joining site has sent an invalid message");
  }
}

void ModelUpload::send(Bytes message) {
  unconfirmed_bytes_ += message.size();
  connection_->send(std::move(message));
}

// Chunks and checksums are of the current version, so they follow all rounds.
bool ModelUpload::send_next() {
  const TransferChunks chunks(*site_.state);
  if (!parts_.empty()) {
    send(std::move(parts_.front()));
    parts_.pop_front();
  } else if (!backlog_.empty()) {
    split_round(site_.state->shorten(*backlog_.front(), end_));
    backlog_.pop_front();
  } else if (!wanted_.empty()) {
    const auto [first, size] = chunks.at(wanted_.front());
    std::vector<float> values(size);
    site_.state->read(first, buffer_of(values));
    send(transfer_message(TransferKind::chunk, std::as_bytes(std::span(values)),
                          std::uint64_t{wanted_.front()}));
    wanted_.pop_front();
    end_ = std::max(end_, first + size);
  } else if (stage_ == Stage::copying) {
    const Checksums checksums = chunk_checksums(site_, {});
    send(transfer_message(TransferKind::checksums, std::as_bytes(std::span(checksums)),
                          site_.state->log.version()));
    stage_ = Stage::verifying;
  } else if (stage_ == Stage::catching_up) {
    stage_ = Stage::following;
    send(transfer_message(TransferKind::caught_up, {}));
  } else {
    return false;
  }
  return true;
}

// A round can be as large as the model.
void ModelUpload::split_round(ByteView round) {
  const std::size_t size = 2 * chunk_bytes_;
  while (round.size() > size) parts_.push_back(transfer_message(TransferKind::part, take_bytes(round, size)));
  parts_.push_back(transfer_message(TransferKind::round, round));
}

// The rate shows only while the link is busy. A transfer that is too short for that does not change the
// rounds.
void ModelUpload::measure_rate() {
  constexpr double min_busy_s = 1;
  if (unconfirmed_bytes_ == 0) busy_ = {site_.now()};
  const double busy_s = site_.now() - busy_.begin_s;
  const std::size_t bytes = std::max(busy_.received_bytes, chunk_bytes_);
  if (stage_ == Stage::copying && busy_s > min_busy_s) bytes_per_s_ = static_cast<double>(bytes) / busy_s;
}

// Sends the chunks again if that takes fewer bytes than the rounds that would update them.
void ModelUpload::skip_long_backlog() {
  const TransferChunks chunks(*site_.state);
  std::size_t bytes = 0;
  for (const auto& round : backlog_) bytes += round->size();
  if (stage_ != Stage::copying || bytes <= sizeof(float) * chunks.elements) return;
  backlog_.clear();
  wanted_.resize(chunks.count);
  std::iota(wanted_.begin(), wanted_.end(), 0);
  end_ = 0;
}

// Gives up if whole rounds keep outpacing the transfer, although the schedule has had time to slow them down.
// Large rounds of a fixed size are paused instead, since that costs only as much as a few of them.
void ModelUpload::check_pace() {
  constexpr double interval_s = 20;
  constexpr int patience = 4;  // intervals
  constexpr double headroom = 2;
  const TransferChunks chunks(*site_.state);
  const std::size_t logged = logged_bytes_ / sizeof(float),
                    done = chunks.size * (chunks.count - wanted_.size());
  const bool may_pause = !site_.state->has_adaptive_rounds() && logged > chunks.elements;
  if (may_pause && (logged > 2 * chunks.elements + 4 * done || slow_intervals_ > 1))
    return give_up(transfer_message(TransferKind::refusal, {}));
  const double elapsed_s = site_.now() - interval_.begin_s;
  if (elapsed_s < interval_s || interval_.logged_bytes == 0) return;
  const Interval last = std::exchange(interval_, {site_.now()});
  const bool is_behind = !(backlog_.empty() && wanted_.empty()) && last.logged_bytes > last.received_bytes;
  slow_intervals_ = is_behind ? slow_intervals_ + 1 : 0;
  if (slow_intervals_ < patience) return;
  give_up(transfer_message(TransferKind::too_slow, {},
                           headroom * static_cast<double>(last.logged_bytes) / elapsed_s));
}

// The receiver closes the connection once it has read the message.
void ModelUpload::report_end_of_job() {
  constexpr double patience_s = 15;
  if (!queued_ || stage_ == Stage::following) return;
  give_up(transfer_message(TransferKind::job_ended, {}));
  while (connection_->receive(patience_s)) {
  }
}

void ModelUpload::give_up(Bytes message) {
  send(std::move(message));
  queued_.reset();
  parts_.clear();
  backlog_.clear();
}

ModelDownload::ModelDownload(TransferSite site)
    : site_(std::move(site)), version_(site_.state->log.version()) {}

bool ModelDownload::advance(const Connect& connect, double timeout_s) {
  constexpr int max_failures = 6;  // in a row
  if (connection_ && receive(timeout_s)) last_message_s_ = site_.now();
  if (connection_ && connection_->is_open() && site_.now() < last_message_s_ + max_quiet_s)
    return state_ != State::done;
  if (state_ != State::downloading) return false;
  if (failures_ == max_failures) fail<ErrorKind::peer_lost>("no site of the job sends its model");
  ++failures_;
  try {
    connection_ = connect();
    request();
    last_message_s_ = site_.now();
  } catch (const Error& error) {
    if (error.kind() != ErrorKind::timeout || model_.empty()) throw;
  }
  return true;
}

void ModelDownload::run(const Connect& connect, const std::function<void(const Progress&)>& poll) {
  constexpr double poll_s = 0.1;
  const double begin_s = site_.now();
  do {
    poll(progress_);
  } while (advance(connect, poll_s));
  // More rounds have queued up meanwhile. A pause between two of them shows that the queue is empty.
  const double elapsed_s = site_.now() - begin_s,
               s_per_byte = elapsed_s / static_cast<double>(progress_.received_bytes);
  while (site_.now() < begin_s + 2 * elapsed_s &&
         receive(1.2 * s_per_byte * static_cast<double>(round_bytes_)))
    poll(progress_);
}

void ModelDownload::apply_rounds() {
  while (connection_ && receive(0)) {
  }
}

void ModelDownload::request() {
  has_compared_ = false;
  held_.clear();
  round_.clear();
  const TransferRequest request{site_.settings_hash, site_.state->log.version().step, version_,
                                TransferChunks(*site_.state).end_without(wanted_)};
  connection_->send(transfer_message(TransferKind::request, {}, request));
}

// A source's latest round may be lost with it, and no other site could continue from there. That round and
// the chunks after it are therefore held back until the next one shows that all sites have applied it.
bool ModelDownload::receive(double timeout_s) {
  constexpr double max_held_s = 10;
  std::optional<Bytes> bytes = connection_->receive(timeout_s);
  if (!bytes) return false;
  ByteView message = *bytes;
  const auto kind = take_value<TransferKind>(message);
  progress_.received_bytes += bytes->size();
  connection_->send(transfer_message(TransferKind::receipt, {}, std::uint64_t{bytes->size()}));
  if (kind == TransferKind::part || kind == TransferKind::round) append_message(round_, message);
  if (kind == TransferKind::part) return true;
  if (kind == TransferKind::round) bytes = transfer_message(kind, std::exchange(round_, {}));
  if (kind != TransferKind::chunk || site_.now() > held_s_ + max_held_s) {
    for (const Bytes& held : std::exchange(held_, {})) handle(held);
    held_s_ = site_.now();
  }
  if (!held_.empty() || (kind == TransferKind::round && state_ == State::downloading)) {
    held_.push_back(std::move(*bytes));
  } else {
    handle(*bytes);
  }
  return true;
}

void ModelDownload::handle(ByteView message) {
  const TransferChunks chunks(*site_.state);
  const auto kind = take_value<TransferKind>(message);
  if (kind == TransferKind::round) {
    if (site_.state->has_adaptive_rounds()) round_bytes_ = message.size();
    version_ = site_.state->replay(message, state_ == State::downloading ? model() : Buffer{});
  } else if (kind == TransferKind::chunk) {
    const auto index = take_value<std::uint64_t>(message);
    if (index >= chunks.count || message.size() != sizeof(float) * chunks.at(index).size)
      fail<ErrorKind::peer_lost>("the source of the model has sent an invalid chunk");
    std::memcpy(chunks.at(index).of(model()).data, message.data(), message.size());
    if (!wanted_.empty() && wanted_.front() == index) wanted_.pop_front();
    failures_ = 0;
  } else if (kind == TransferKind::checksums) {
    compare(message);
  } else if (kind == TransferKind::job_ended) {
    fail<ErrorKind::other>(
        "the job has finished before this site could join; its sites have the final model");
  } else if (kind == TransferKind::too_slow && state_ != State::done) {
    fail(
        "this site cannot catch up with the job's rounds; to join, it needs about {:.3g} Mbit/s from the "
        "other sites",
        8e-6 * take_value<double>(message));
  } else if (kind == TransferKind::refusal || kind == TransferKind::caught_up ||
             kind == TransferKind::too_slow) {
    state_ = State::done;
  } else {
    fail<ErrorKind::peer_lost>("the source of the model has sent an invalid message");
  }
  progress_.missing_bytes = sizeof(float) * std::min(chunks.elements, chunks.size * wanted_.size());
}

// Asks for the chunks that differ, or else installs the model.
void ModelDownload::compare(ByteView checksums) {
  constexpr int max_corruptions = 3;
  version_ = take_value<ModelVersion>(checksums);
  wanted_.clear();
  Bytes differs;
  for (const std::uint64_t own : chunk_checksums(site_, buffer_of(model_))) {
    differs.push_back(static_cast<std::byte>(own != take_value<std::uint64_t>(checksums)));
  }
  // Rounds must cover the model up to its last equal chunk, so keeping only a few of those does not pay.
  const std::span rest(std::ranges::find(differs, std::byte{1}), differs.end());
  if (4 * std::ranges::count(rest, std::byte{0}) < std::ssize(rest)) std::ranges::fill(rest, std::byte{1});
  for (std::size_t index = 0; index < differs.size(); ++index) {
    if (differs[index] != std::byte{0}) wanted_.push_back(index);
  }
  connection_->send(transfer_message(TransferKind::want, differs));
  if (!wanted_.empty()) {
    if (std::exchange(has_compared_, true) && ++corruptions_ == max_corruptions)
      fail("the job's model was corrupt in {} downloads; check the memory of the sites' machines",
           corruptions_);
    return;
  }
  site_.state->install(buffer_of(model_), version_);
  model_ = std::vector<float>();
  state_ = State::verified;
}

Buffer ModelDownload::model() {
  if (model_.empty()) {
    model_.resize(site_.state->log.elements());
    site_.state->read(0, buffer_of(model_));
  }
  return buffer_of(model_);
}

}  // namespace tacit
