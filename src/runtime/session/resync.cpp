#include "session/resync.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/error.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

// An archive that stores scalars in a vector, in visiting order, so that they can be all-reduced.
class ScalarArchive final : public Archive {
 public:
  ScalarArchive(std::vector<double>& scalars, bool loading) : scalars_(scalars), loading_(loading) {}
  using Archive::scalar;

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
  void buffer(std::string_view name, std::span<float> /*values*/) override {
    fail("{} is not a scalar and cannot be sent to other ranks", name);
  }

 private:
  std::vector<double>& scalars_;
  const bool loading_;
  std::size_t next_ = 0;
};

constexpr std::size_t max_common_scalars = 64;  // schedules need about a dozen

}  // namespace

Resync::Resync(const Method& method, Node& node, Engine& engine, Local local)
    : method_(method),
      node_(node),
      engine_(engine),
      local_(std::move(local)),
      fields_(size() * num_fields),
      common_scalars_(max_common_scalars) {}

long Resync::interrupted_generation() const {
  double latest = 1;
  for (std::size_t rank = 0; rank < size(); ++rank) latest = std::max(latest, field(rank, completed));
  return std::lround(latest);
}

std::vector<long> Resync::progress_by_rank() const {
  const auto generation = static_cast<double>(interrupted_generation());
  std::vector<long> all;
  for (std::size_t rank = 0; rank < size(); ++rank) {
    const bool was_last = field(rank, last_generation) == generation;
    const bool was_member = was_last || field(rank, previous_generation) == generation;
    all.push_back(was_member ? std::lround(field(rank, was_last ? last_progress : previous_progress)) : 0);
  }
  return all;
}

bool Resync::next(long step) {
  const Group all_ranks{0, 1, engine_.size()};
  const auto all_reduce = [&](std::vector<double>& scalars) {
    request_ = engine_.all_reduce({Channel::user, static_cast<long>(round_), {}, scalars, all_ranks});
  };
  if (round_ == 0) {
    const auto local =
        std::span(fields_).subspan(static_cast<std::size_t>(engine_.rank()) * num_fields, num_fields);
    local[has_model] =
        local_.state.joined && step == 0 ? 0 : 1;  // a joining rank may have loaded a checkpoint
    local[global_rounds] = static_cast<double>(node_.global_rounds());
    local[completed_steps] = static_cast<double>(step);
    local[completed] = static_cast<double>(local_.state.log->completed());
    local[last_generation] = static_cast<double>(local_.state.last.generation);
    local[last_progress] = static_cast<double>(local_.state.last.progress);
    local[previous_generation] = static_cast<double>(local_.state.previous.generation);
    local[previous_progress] = static_cast<double>(local_.state.previous.progress);
    all_reduce(fields_);
  } else {
    request_.finish();
    if (round_ == 1) {
      read_fields();
      if (leader_ == static_cast<std::size_t>(engine_.rank())) {
        ScalarArchive all(common_scalars_, false);
        local_.common(all);
      }
      all_reduce(common_scalars_);
    } else if (!average(round_ - 2)) {
      return false;
    }
  }
  ++round_;
  return true;
}

void Resync::read_fields() {
  bool models_agree = method_.recipe.group_size == 1;
  double furthest = -1;
  bool is_lost = true;
  for (std::size_t rank = 0; rank < size(); ++rank) {
    is_lost = is_lost && field(rank, has_model) == 0;
    max_rounds_ = std::max(max_rounds_, field(rank, has_model) * field(rank, global_rounds));
  }
  if (is_lost)
    fail("all ranks that held the model were lost before a joining rank received it; restart all ranks");
  for (std::size_t rank = 0; rank < size(); ++rank) {
    models_agree = models_agree && is_up_to_date(rank);
    if (is_up_to_date(rank) && field(rank, completed_steps) > furthest) {
      leader_ = rank;
      furthest = field(rank, completed_steps);
    }
  }
  if (local_.state.last.generation == interrupted_generation()) local_.state.previous = local_.state.last;
  if (local_.on_reported) local_.on_reported(*this, std::lround(furthest));
  if (models_agree) return;
  to_average_ = node_.resync_buffers();
  if (local_.model_buffers.empty()) return;
  model_buffers_ =
      buffer_over(engine_.memory(local_.model_buffers.size_bytes()), local_.model_buffers.size());
  engine_.ops().write(local_.model_buffers, model_buffers_);
  to_average_.push_back(model_buffers_);
}

// Starts averaging the buffer with this index. Returns false once all are done.
bool Resync::average(std::size_t index) {
  if (index == 0) {
    ScalarArchive all(common_scalars_, true);
    local_.common(all);
  }
  if (index < to_average_.size()) {
    const bool contributes = is_up_to_date(static_cast<std::size_t>(engine_.rank()));
    request_ = engine_.all_reduce({Channel::user,
                                   static_cast<long>(round_),
                                   to_average_[index],
                                   {},
                                   {0, 1, engine_.size()},
                                   contributes ? 1.0 : 0.0});
    return true;
  }
  if (model_buffers_.size > 0) engine_.ops().read(model_buffers_, local_.model_buffers);
  if (!to_average_.empty()) node_.finish_resync(std::lround(max_rounds_));
  return false;
}

void MembershipLog::add(MembershipChange change, bool is_joining) {
  if (is_joining) completed_ = 0;
  pending_.push_back(std::move(change));
}

MembershipChange MembershipLog::make_record(const Resync& resync, long step) {
  MembershipChange all;
  all.interrupted_generation = resync.interrupted_generation();
  all.progress = resync.progress_by_rank();
  all.step = step;
  for (const MembershipChange& change : pending_) {
    if (change.generation <= all.interrupted_generation) continue;  // other ranks have logged it
    all.lost.insert(all.lost.end(), change.lost.begin(), change.lost.end());
    all.joined.insert(all.joined.end(), change.joined.begin(), change.joined.end());
    all.reason += (all.reason.empty() || change.reason.empty() ? "" : "; ") + change.reason;
    all.generation = change.generation;
    all.members = change.members;
  }
  const auto has = [](const std::vector<int>& ids, int number) {
    return std::find(ids.begin(), ids.end(), number) != ids.end();
  };
  // A rank that was declared lost may have returned with its state before the others continued.
  std::erase_if(all.lost, [&](int member) { return has(all.members, member) && !has(all.joined, member); });
  return all;
}

void MembershipLog::complete() {
  completed_ = pending_.back().generation;
  pending_.clear();
}

}  // namespace tacit
