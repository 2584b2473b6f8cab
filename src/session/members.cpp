#include "session/members.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/error.h"
#include "method/node_buffers.h"

namespace tacit {
namespace {

// An archive that stores scalars in a vector, in visiting order, so that they can be all-reduced.
class Numbers final : public Archive {
 public:
  Numbers(std::vector<double>& numbers, bool loading) : numbers_(numbers), loading_(loading) {}
  using Archive::scalar;

  bool loading() const override { return loading_; }
  void scalar(std::string_view /*name*/, double& value) override {
    double& number = numbers_.at(next_++);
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
  std::vector<double>& numbers_;
  const bool loading_;
  std::size_t next_ = 0;
};

constexpr std::size_t most_common = 64;  // schedules need about a dozen

}  // namespace

Gathering::Gathering(const Method& method, Node& node, Engine& engine, Mine mine)
    : method_(method),
      node_(node),
      engine_(engine),
      mine_(std::move(mine)),
      facts_(size() * facts),
      numbers_(most_common) {}

long Gathering::cut_in() const {
  double latest = 1;
  for (std::size_t rank = 0; rank < size(); ++rank) latest = std::max(latest, fact(rank, completed));
  return std::lround(latest);
}

std::vector<long> Gathering::places() const {
  const auto generation = static_cast<double>(cut_in());
  std::vector<long> all;
  for (std::size_t rank = 0; rank < size(); ++rank) {
    const bool was_last = fact(rank, last_cut_in) == generation;
    const bool was_there = was_last || fact(rank, cut_before_in) == generation;
    all.push_back(was_there ? std::lround(fact(rank, was_last ? last_place : place_before)) : 0);
  }
  return all;
}

bool Gathering::next(long step) {
  const Group everyone{0, 1, engine_.size()};
  const auto tell = [&](std::vector<double>& numbers) {
    request_ = engine_.mean({Channel::asked, static_cast<long>(round_), {}, numbers, everyone});
  };
  if (round_ == 0) {
    const auto mine = std::span(facts_).subspan(static_cast<std::size_t>(engine_.rank()) * facts, facts);
    mine[knows] = mine_.carried.joined && step == 0 ? 0 : 1;  // a joining rank may have loaded a checkpoint
    mine[rounds] = static_cast<double>(node_.rounds_with_all());
    mine[made] = static_cast<double>(step);
    mine[completed] = static_cast<double>(mine_.carried.news->completed());
    mine[last_cut_in] = static_cast<double>(mine_.carried.last.generation);
    mine[last_place] = static_cast<double>(mine_.carried.last.place);
    mine[cut_before_in] = static_cast<double>(mine_.carried.before.generation);
    mine[place_before] = static_cast<double>(mine_.carried.before.place);
    tell(facts_);
  } else {
    request_.finish();
    if (round_ == 1) {
      read_facts();
      if (leader_ == static_cast<std::size_t>(engine_.rank())) {
        Numbers all(numbers_, false);
        mine_.common(all);
      }
      tell(numbers_);
    } else if (!average(round_ - 2)) {
      return false;
    }
  }
  ++round_;
  return true;
}

void Gathering::read_facts() {
  bool alike = method_.recipe.groups == 1;
  double furthest = -1;
  bool is_lost = true;
  for (std::size_t rank = 0; rank < size(); ++rank) {
    is_lost = is_lost && fact(rank, knows) == 0;
    most_rounds_ = std::max(most_rounds_, fact(rank, knows) * fact(rank, rounds));
  }
  if (is_lost)
    fail(
        "all ranks that held the model were lost before a joining rank received it; restart all ranks");
  for (std::size_t rank = 0; rank < size(); ++rank) {
    alike = alike && leads(rank);
    if (leads(rank) && fact(rank, made) > furthest) {
      leader_ = rank;
      furthest = fact(rank, made);
    }
  }
  if (mine_.carried.last.generation == cut_in()) mine_.carried.before = mine_.carried.last;
  if (mine_.told) mine_.told(*this, std::lround(furthest));
  if (alike) return;
  unlike_ = node_.averageable();
  if (mine_.of_task.empty()) return;
  of_task_ = buffer_over(engine_.memory(mine_.of_task.size_bytes()), mine_.of_task.size());
  engine_.ops().write(mine_.of_task, of_task_);
  unlike_.push_back(of_task_);
}

// Starts averaging the buffer with this index. Returns false once all are done.
bool Gathering::average(std::size_t number) {
  if (number == 0) {
    Numbers all(numbers_, true);
    mine_.common(all);
  }
  if (number < unlike_.size()) {
    const bool weighs = leads(static_cast<std::size_t>(engine_.rank()));
    request_ = engine_.mean({Channel::asked,
                             static_cast<long>(round_),
                             unlike_[number],
                             {},
                             {0, 1, engine_.size()},
                             weighs ? 1.0 : 0.0});
    return true;
  }
  if (of_task_.size > 0) engine_.ops().read(of_task_, mine_.of_task);
  if (!unlike_.empty()) node_.agree_anew(std::lround(most_rounds_));
  return false;
}

void News::add(MemberChange change, bool is_new) {
  if (is_new) completed_ = 0;
  since_.push_back(std::move(change));
}

MemberChange News::tell(const Gathering& gathering, long step) {
  MemberChange all;
  all.cut_in = gathering.cut_in();
  all.places = gathering.places();
  all.step = step;
  for (const MemberChange& change : since_) {
    if (change.generation <= all.cut_in) continue;  // other ranks have logged it
    all.lost.insert(all.lost.end(), change.lost.begin(), change.lost.end());
    all.joined.insert(all.joined.end(), change.joined.begin(), change.joined.end());
    all.why += (all.why.empty() || change.why.empty() ? "" : "; ") + change.why;
    all.generation = change.generation;
    all.members = change.members;
  }
  const auto has = [](const std::vector<int>& some, int number) {
    return std::find(some.begin(), some.end(), number) != some.end();
  };
  // A rank that was declared lost may have returned with its state before the others continued.
  std::erase_if(all.lost, [&](int one) { return has(all.members, one) && !has(all.joined, one); });
  return all;
}

void News::complete() {
  completed_ = since_.back().generation;
  since_.clear();
}

}  // namespace tacit
