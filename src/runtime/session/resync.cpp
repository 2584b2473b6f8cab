#include "session/resync.h"

#include <algorithm>
#include <cmath>
#include <set>
#include <utility>

#include "base/error.h"
#include "kernels/crc32c.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

// An archive that stores scalars in a vector, in visiting order, so that they can be all-reduced.
class ScalarArchive final : public Archive {
 public:
  ScalarArchive(std::vector<double>& scalars, bool loading) : scalars_(scalars), loading_(loading) {}

  bool loading() const override { return loading_; }
  void scalar(std::string_view /*name*/, double& value) override {
    double& number = scalars_.at(next_++);
    loading_ ? value = number : number = value;
  }
  void scalar(std::string_view name, std::int64_t& value) override {
    auto number = static_cast<double>(value);
    scalar(name, number);
    value = static_cast<std::int64_t>(number);
  }
  void vector(std::string_view name, const StateVector& /*values*/) override {
    fail("{} is not a scalar and cannot be sent to other ranks", name);
  }

 private:
  std::vector<double>& scalars_;
  const bool loading_;
  std::size_t next_ = 0;
};

constexpr std::size_t max_common_scalars = 64;                  // schedules need about a dozen
constexpr std::size_t max_segment_size = std::size_t{1} << 23;  // bounds the engine's scratch memory
constexpr std::size_t max_streamed_size = std::size_t{1} << 22;

}  // namespace

Resync::Resync(const Method& method, Node& node, Engine& engine, Local local)
    : method_(method),
      node_(node),
      engine_(engine),
      local_(std::move(local)),
      reports_(static_cast<std::size_t>(engine.size())),
      own_(reports_[static_cast<std::size_t>(engine.rank())]),
      common_scalars_(max_common_scalars) {}

void Resync::post(Buffer buffer, std::span<double> scalars, double weight) {
  request_ = engine_.all_reduce(
      {Channel::user, static_cast<long>(round_), buffer, scalars, {0, 1, engine_.size()}, weight});
}

bool Resync::next(long step) {
  if (request_.is_open()) request_.finish();
  if (round_ == 0) {
    const MemberState& state = local_.state;
    own_ = {
        .has_model = state.joined && step == 0 ? 0.0 : 1.0,  // a joining rank may have loaded a checkpoint
        .global_rounds = static_cast<double>(node_.global_rounds()),
        .step = static_cast<double>(step),
        .completed_generation = static_cast<double>(state.log->completed),
        .last = state.last,
        .previous = state.previous};
    if (method_.connects_sites()) {
      own_.has_model = 1;
      own_.model_step = static_cast<double>(node_.model_step());
      own_.joined = state.joined ? 1 : 0;
      own_.checksum = node_.shared_checksum();
      own_.shared_checksum = comparable_checksum();
      own_.is_diverged = state.is_diverged ? 1 : 0;
      local_.state.is_resyncing = true;
    }
    if (shared_ != nullptr) {
      own_.version_id = static_cast<double>(shared_->log.version().id);
      // A joining site reports its step from before the download, which lacks the rest of the job's state.
      node_.set_model_step(shared_->log.version().step);
      if (!state.joined) own_.model_step = static_cast<double>(node_.model_step());
    }
    report_scalars_.resize(std::span(reports_).size_bytes() / sizeof(double));
    std::ranges::copy(std::as_bytes(std::span(reports_)),
                      std::as_writable_bytes(std::span(report_scalars_)).begin());
    post({}, report_scalars_);
  } else if (round_ == 1) {
    std::ranges::copy(std::as_bytes(std::span(report_scalars_)),
                      std::as_writable_bytes(std::span(reports_)).begin());
    read_reports();
    post({}, common_scalars_);
  } else if (!average(round_ - 2)) {
    local_.state.is_resyncing = false;
    if (local_.state.is_diverged) ++local_.state.repairs;
    local_.state.is_diverged = false;
    return false;
  }
  ++round_;
  return true;
}

// Chooses the rank whose common state all ranks adopt, and the segments to average.
void Resync::read_reports() {
  if (std::ranges::count(reports_, 0, &Report::has_model) == std::ssize(reports_))
    fail("all ranks that held the model were lost before a joining rank received it; restart all ranks");
  double interrupted_generation = 1;  // the last one that any rank has resynchronized
  for (const Report& report : reports_)
    interrupted_generation = std::max(interrupted_generation, report.completed_generation);
  newest_ = &*std::ranges::max_element(reports_, {}, precedence);
  if (newest_->joined != 0 && newest_->model_step == 0)
    fail<ErrorKind::peer_lost>("all sites that held the job's model left before this site had received it");
  if (method_.connects_sites()) check_states();
  bool models_agree = method_.recipe.group_size == 1;
  const Report* leader = nullptr;
  for (const Report& report : reports_) {
    const bool is_same = report.checksum == newest_->checksum;
    models_agree = models_agree && (method_.connects_sites() ? is_same : is_up_to_date(report));
    if (is_up_to_date(report) && (leader == nullptr || report.step > leader->step)) leader = &report;
  }
  if (local_.state.last.generation == interrupted_generation) local_.state.previous = local_.state.last;
  if (local_.on_reported) local_.on_reported(make_record(interrupted_generation, leader->step));
  if (leader == &own_) {
    ScalarArchive all(common_scalars_, false);
    local_.common(all);
  }
  const bool has_joiner = std::ranges::count(reports_, 1, &Report::joined) > 0;
  if (has_joiner) node_.end_download();
  if (models_agree && !(shared_ != nullptr && has_joiner)) return;  // a download lacks the model's buffers
  if (shared_ != nullptr) collect_missed_rounds();
  for (const Buffer& buffer : node_.resync_buffers()) {
    for (std::size_t first = 0; first < buffer.size; first += max_segment_size)
      to_average_.push_back(buffer.slice(first, std::min(max_segment_size, buffer.size - first)));
  }
  if (local_.model_buffers.empty()) return;
  model_buffers_ =
      buffer_over(engine_.memory(local_.model_buffers.size_bytes()), local_.model_buffers.size());
  ops::write(local_.model_buffers, model_buffers_);
  to_average_.push_back(model_buffers_);
}

double Resync::comparable_checksum() const {
  if (local_.state.joined || local_.state.is_diverged) return unknown;
  if (shared_ != nullptr) return own_.checksum;
  // Only an anchor that changes together with the count of rounds can be compared within a step.
  if (local_.state.is_resyncing || method_.looks_ahead || method_.schedule->averages_gradients)
    return unknown;
  return crc32c(std::as_bytes(node_.identical_anchor().span()));
}

// Marks the diverged sites, so that their states neither replace the others nor are averaged with them.
void Resync::check_states() {
  std::vector<double> checksums;
  std::set<double> distinct;
  for (const Report& report : reports_) {
    const bool is_current =
        shared_ != nullptr ? report.version_id == newest_->version_id : is_up_to_date(report);
    checksums.push_back(is_current ? report.shared_checksum : unknown);
    if (!std::isnan(checksums.back())) distinct.insert(checksums.back());
  }
  if (distinct.size() <= 1) return;
  if (!local_.on_divergence) fail<ErrorKind::other>("the shared models differ after the same rounds");
  for (const std::size_t rank : local_.on_divergence(checksums)) reports_[rank].is_diverged = 1;
  newest_ = &*std::ranges::max_element(reports_, {}, precedence);
}

// Starts averaging the segment with this index. Returns false once all are done.
bool Resync::average(std::size_t index) {
  if (index == 0) {
    ScalarArchive all(common_scalars_, true);
    local_.common(all);
  }
  if (index < to_average_.size()) {
    post(to_average_[index], {}, is_up_to_date(own_) ? 1.0 : 0.0);
    return true;
  }
  if (common_scalars_.size() > max_common_scalars) {
    index -= to_average_.size();
    if (log_suffices() ? forward_rounds(index) : stream_state(index)) return true;
  }
  if (model_buffers_.size > 0) ops::copy(model_buffers_, buffer_of(local_.model_buffers));
  const bool has_missed_steps = shared_ != nullptr && node_.model_step() > model_step_before_;
  if (!to_average_.empty() || method_.connects_sites())
    node_.finish_resync(std::lround(newest_->global_rounds), has_missed_steps || own_.is_diverged != 0);
  if (shared_ != nullptr) {
    shared_->install(own_.checksum != newest_->checksum ? streamed_.buffer : Buffer{},
                     {static_cast<std::uint64_t>(newest_->version_id), node_.model_step()});
  }
  if (newest_->joined != 0 && newest_->model_step > own_.model_step) local_.state.is_replaced = true;
  return false;
}

// Appends the bytes that each rank has missed to the common scalars, or 0 if the newest state must be sent.
void Resync::collect_missed_rounds() {
  const std::size_t broadcast_bytes = sizeof(float) * std::max(max_streamed_size, shared_->log.elements());
  common_scalars_.resize(max_common_scalars + reports_.size());
  for (std::size_t rank = 0; &own_ == newest_ && rank < reports_.size(); ++rank) {
    const auto rounds = shared_->log.since(static_cast<std::uint64_t>(reports_[rank].version_id));
    if (!rounds || reports_[rank].is_diverged != 0 || reports_[rank].checksum == own_.checksum) continue;
    if (missed_rounds_.size() > broadcast_bytes) return;
    for (const RoundLog::Entry& entry : *rounds) {
      missed_rounds_.insert(missed_rounds_.end(), entry.bytes->begin(), entry.bytes->end());
      common_scalars_[max_common_scalars + rank] += static_cast<double>(entry.bytes->size());
    }
    recipients_.push_back(static_cast<int>(rank));
    ends_.push_back(missed_rounds_.size());
  }
}

bool Resync::log_suffices() const {
  for (std::size_t rank = 0; rank < reports_.size(); ++rank) {
    if (reports_[rank].checksum != newest_->checksum && common_scalars_[max_common_scalars + rank] == 0)
      return false;
  }
  return true;
}

// The sender can finish only in the phase after the others have read its messages. Returns false in that one.
bool Resync::forward_rounds(std::size_t phase) {
  if (phase == 0) {
    send_missed_rounds();
  } else if (phase == 1) {
    for (const Message& message : forwarding_.wait()) replay_rounds(message.bytes);
    forwarding_.release();
  } else {
    forwarding_.wait_sent();
  }
  return forwarding_.is_open();
}

void Resync::send_missed_rounds() {
  if (own_.checksum != newest_->checksum) {
    senders_ = {static_cast<int>(newest_ - reports_.data())};
    sizes_ = {static_cast<std::size_t>(
        common_scalars_[max_common_scalars + static_cast<std::size_t>(engine_.rank())])};
  }
  const auto tag = static_cast<long>(round_);
  forwarding_ = engine_.exchange(
      {Channel::user, tag, {{}, missed_rounds_, {}}, recipients_, senders_, 0, ends_, sizes_});
}

void Resync::replay_rounds(ByteView bytes) {
  while (!bytes.empty()) shared_->replay(bytes, {});
  // Between members, either copy may be the corrupt one. Both keep theirs, for the divergence check to
  // compare.
  const bool are_members = own_.joined == 0 && newest_->joined == 0;
  if (!are_members && node_.shared_checksum() != newest_->checksum)
    fail<ErrorKind::peer_lost>("its shared model differs from the other sites' after the same rounds");
}

// Starts to broadcast a segment of the newest state. Returns false once all are done. A site that has that
// state already touches the memory of only one segment.
bool Resync::stream_state(std::size_t index) {
  const std::size_t size = shared_->log.elements(), first = index * max_streamed_size;
  if (first >= size) return false;
  if (index == 0) streamed_ = allocate_detached(size);
  const Buffer segment = streamed_.buffer.slice(own_.checksum != newest_->checksum ? first : 0,
                                                std::min(max_streamed_size, size - first));
  if (&own_ == newest_) shared_->read(first, segment);
  post(segment, {}, &own_ == newest_ ? 1 : 0);
  return true;
}

// The record includes the changes of generations that no rank has completed.
MembershipChange Resync::make_record(double interrupted_generation, double step) const {
  MembershipChange all;
  all.step = std::lround(step);
  all.interrupted_generation = std::lround(interrupted_generation);
  for (const Report& report : reports_) {
    const auto& at = report.last.generation == interrupted_generation ? report.last : report.previous;
    all.progress.push_back(at.generation == interrupted_generation ? std::lround(at.progress) : 0);
  }
  for (const MembershipChange& change : local_.state.log->pending) {
    if (change.generation <= all.interrupted_generation) continue;  // other ranks have logged it
    all.lost.insert(all.lost.end(), change.lost.begin(), change.lost.end());
    all.joined.insert(all.joined.end(), change.joined.begin(), change.joined.end());
    all.reason += (all.reason.empty() || change.reason.empty() ? "" : "; ") + change.reason;
    all.generation = change.generation;
    all.members = change.members;
  }
  // A rank that was declared lost may have returned with its state before the others continued.
  std::erase_if(all.lost, [&](int member) {
    return std::ranges::count(all.members, member) > 0 && std::ranges::count(all.joined, member) == 0;
  });
  return all;
}

}  // namespace tacit
