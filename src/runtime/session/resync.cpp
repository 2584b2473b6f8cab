#include "session/resync.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/error.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

// An archive that appends scalars to a vector, in visiting order, so that they can be all-reduced.
class ScalarArchive final : public Archive {
 public:
  ScalarArchive(std::vector<double>& scalars, bool loading) : scalars_(scalars), loading_(loading) {}

  bool loading() const override { return loading_; }
  void scalar(std::string_view /*name*/, double& value) override {
    if (!loading_) return scalars_.push_back(value);
    value = scalars_.at(next_++);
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

constexpr std::size_t max_segment_size = std::size_t{1} << 23;  // bounds the engine's scratch memory

}  // namespace

Resync::Resync(const MethodConfig& method, Node& node, Engine& engine, Local local)
    : method_(method),
      node_(node),
      engine_(engine),
      local_(std::move(local)),
      reports_(static_cast<std::size_t>(engine.size())),
      own_(reports_[static_cast<std::size_t>(engine.rank())]) {}

void Resync::post(Buffer buffer, std::span<double> scalars, double weight) {
  request_ = engine_.all_reduce(
      {Channel::user, static_cast<long>(round_), buffer, scalars, {0, 1, engine_.size()}, weight});
}

bool Resync::next(long step) {
  if (request_.is_open()) request_.finish();
  if (round_ == 0) {
    const MemberState& state = local_.state;
    ScalarArchive common(common_scalars_, false);
    local_.common(common);
    own_ = {
        .has_model = state.joined && step == 0 ? 0.0 : 1.0,  // a joining rank may have loaded a checkpoint
        .global_rounds = static_cast<double>(node_.global_rounds()),
        .step = static_cast<double>(step),
        .completed_generation = static_cast<double>(state.log->completed),
        .common_scalars = static_cast<double>(common_scalars_.size()),
        .last = state.last,
        .previous = state.previous};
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
    return false;
  }
  ++round_;
  return true;
}

// Chooses the rank whose common state all ranks adopt, and the segments to average.
void Resync::read_reports() {
  if (std::ranges::count(reports_, 0, &ResyncReport::has_model) == std::ssize(reports_))
    fail("all ranks that held the model were lost before a joining rank received it; restart all ranks");
  double interrupted_generation = 1;  // the last one that any rank has resynchronized
  for (const ResyncReport& report : reports_)
    interrupted_generation = std::max(interrupted_generation, report.completed_generation);
  newest_ = &*std::ranges::max_element(reports_, {}, precedence);
  bool models_agree = method_.recipe.group_size == 1;
  const ResyncReport* leader = nullptr;
  for (const ResyncReport& report : reports_) {
    models_agree = models_agree && is_up_to_date(report);
    if (is_up_to_date(report) && (leader == nullptr || report.step > leader->step)) leader = &report;
  }
  if (local_.state.last.generation == interrupted_generation) local_.state.previous = local_.state.last;
  if (local_.on_reported) local_.on_reported(make_record(interrupted_generation, leader->step));
  if (leader != &own_) common_scalars_.assign(static_cast<std::size_t>(leader->common_scalars), 0);
  if (models_agree) return;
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
  if (model_buffers_.size > 0) ops::copy(model_buffers_, buffer_of(local_.model_buffers));
  if (!to_average_.empty()) node_.finish_resync(std::lround(newest_->global_rounds));
  return false;
}

// The record includes the changes of generations that no rank has completed.
MembershipChange Resync::make_record(double interrupted_generation, double step) const {
  MembershipChange all;
  all.step = std::lround(step);
  all.interrupted_generation = std::lround(interrupted_generation);
  for (const ResyncReport& report : reports_) {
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
