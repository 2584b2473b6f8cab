#include "world/attendance.h"

#include <algorithm>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>
#include <numeric>

#include "base/error.h"

namespace tacit {
namespace {

int few(const Key& key) {
  return static_cast<int>(key.below(4, 1));
}

}  // namespace

RecordedRun read_turns(const std::string& file) {
  std::ifstream lines(file);
  RecordedRun run;
  std::map<std::pair<long, int>, long> places;  // by generation and member
  for (std::string line; std::getline(lines, line);) {
    const auto object = nlohmann::json::parse(line, nullptr, false);
    if (!object.is_object()) continue;
    const std::string type = object.value("type", "");
    if (type == "run" && object.value("format_version", 1) < 2)
      fail("replay: {} has format version 1, which this version of tacit cannot read", file);
    if (type == "run") run.nodes = object.value("nodes", 0);
    if (type != "members") continue;
    // The rank that logged a generation may have been the only one to complete it, and may have failed since.
    const long cut_in = object.value("interrupted_generation", 1L);
    while (!run.turns.empty() && run.turns.back().generation > cut_in) run.turns.pop_back();
    const auto numbers = [&](const char* key) { return object.value(key, std::vector<int>()); };
    run.turns.push_back({numbers("members"), numbers("joined"), object.value("progress", std::vector<long>()),
                         object.value("generation", 0L)});
    // After such a rollback a member may no longer know its progress, so use the value that it logged
    // earlier.
    Turn& turn = run.turns.back();
    for (std::size_t k = 0; k < std::min(turn.members.size(), turn.places.size()); ++k) {
      long& told = places[{cut_in, turn.members[k]}];
      turn.places[k] = told = turn.places[k] > 0 ? turn.places[k] : told;
    }
  }
  if (run.nodes < 1) fail("replay: {} is not a run log; pass the run's run.jsonl", file);
  return run;
}

Churn churn_of(Args& args, int nodes) {
  Churn churn;
  churn.losses = args.number("failure_prob", 0, "Probability that a node fails in each step", between(0, 1));
  churn.joins = args.number("rejoin_prob", 0, "Probability that a failed node rejoins in each step", between(0, 1));
  churn.least = static_cast<int>(
      args.whole("min_ranks", 0, "Minimum number of nodes needed to continue; 0 means a majority", between(0, 1 << 20)));
  if (churn.least == 0) churn.least = nodes / 2 + 1;
  return churn;
}

Attendance::Attendance(const Churn& churn, int nodes, const std::vector<int>& members, long generation)
    : churn_(churn),
      key_(churn.key.at(Purpose::membership).at(static_cast<std::uint64_t>(generation))),
      members_(members),
      all_(nodes),
      nodes_(members.size()) {
  const auto turn = static_cast<std::size_t>(generation) - 1;
  if (turn < churn.record.size()) follow(churn.record[turn]);
}

void Attendance::follow(const Turn& turn) {
  turn_ = &turn;
  changed_ = true;
  for (std::size_t rank = 0; rank < nodes_.size(); ++rank) {
    const auto there = std::find(turn.members.begin(), turn.members.end(), members_[rank]);
    const auto place = static_cast<std::size_t>(there - turn.members.begin());
    const bool gone = std::find(turn.joined.begin(), turn.joined.end(), members_[rank]) != turn.joined.end();
    nodes_[rank].cut_at = !gone && place < turn.places.size() ? turn.places[place] : -1;
  }
}

void Attendance::begin_step(int rank) {
  if (churn_.losses == 0) return;
  Node& node = at(rank);
  const Key draw = key_.at(static_cast<std::uint64_t>(rank)).at(static_cast<std::uint64_t>(node.steps++));
  if (node.goes_in < 0 && draw.uniform() < churn_.losses) node.goes_in = 1 + few(draw);
  if (rank > 0) return;
  for (int number = 0; number < all_; ++number) {
    const bool is_there = std::find(members_.begin(), members_.end(), number) != members_.end();
    if (!is_there && draw.at(static_cast<std::uint64_t>(number)).uniform() < churn_.joins)
      coming_.push_back(number);
  }
}

void Attendance::attend(int rank, long place) const {
  const long cut_at = at(rank).cut_at;
  if (at(rank).hears_in == 0 || (cut_at >= 0 && place >= cut_at)) throw Regroup();
}

bool Attendance::move(int rank, NodeProgram& program) {
  Node& node = at(rank);
  if (node.goes_in > 0 && --node.goes_in == 0)
    return node.gone = true;  // the other nodes have yet to detect it
  if (node.gone || node.left) return false;
  try {
    return program.advance();
  } catch (const Regroup&) {
    node.left = true;
    return false;
  }
}

bool Attendance::ends(int rank) {
  if (!may_change()) return false;
  Node& node = at(rank);
  node.gone = node.gone || (node.goes_in > 0 && --node.goes_in == 0);
  return node.gone || (rank == 0 && !coming_.empty());
}

void Attendance::settle() {
  const auto gone = [](const Node& node) { return node.gone; };
  const bool begins = !changed_ && (!coming_.empty() || std::any_of(nodes_.begin(), nodes_.end(), gone));
  changed_ = changed_ || begins;
  for (std::size_t rank = 0; rank < nodes_.size(); ++rank) {
    Node& node = nodes_[rank];
    if (begins) node.hears_in = few(key_.at(rank));
    if (!begins && node.hears_in > 0) --node.hears_in;
  }
  if (turn_ == nullptr) return;
  // Failed nodes keep running as long as the survivors may still need their messages.
  const bool over = std::all_of(nodes_.begin(), nodes_.end(),
                                [](const Node& node) { return node.cut_at < 0 || node.left; });
  for (Node& node : nodes_) node.gone = node.gone || (over && node.cut_at < 0);
}

Turn Attendance::next() const {
  if (turn_ != nullptr) return *turn_;
  Turn next;
  for (std::size_t rank = 0; rank < nodes_.size(); ++rank) {
    if (!nodes_[rank].gone) next.members.push_back(members_[rank]);
  }
  if (next.members.empty())
    fail("all nodes failed at once and the model was lost; reduce `failure_prob`");
  const auto holds = [](const std::vector<int>& numbers, int number) {
    return std::find(numbers.begin(), numbers.end(), number) != numbers.end();
  };
  // Without a quorum, the remaining nodes wait for failed ones to rejoin.
  const auto least = static_cast<std::size_t>(churn_.least);
  for (int number = 0; number < all_; ++number) {
    const bool is_awaited = churn_.joins > 0 && next.members.size() < least;
    if (holds(next.members, number) || !(is_awaited || holds(coming_, number))) continue;
    next.members.push_back(number);
    next.joined.push_back(number);
  }
  if (next.members.size() < least) {
    fail("only {} of {} nodes remain, but {} are required to continue; set `rejoin_prob` or lower `min_ranks`",
         next.members.size(), all_, least);
  }
  return next;
}

LocalWorld::LocalWorld(int nodes, Churn churn) : all_(nodes), churn_(std::move(churn)) {
  begin_anew();
}

void LocalWorld::begin_anew() {
  generation_ = 0;
  newcomers_.clear();
  members_.resize(static_cast<std::size_t>(all_));
  std::iota(members_.begin(), members_.end(), 0);
}

void LocalWorld::run(const NodeFactory& make) {
  Attendance attendance(churn_, all_, members_, generation());
  try {
    play(make, attendance);
    if (!attendance.changed()) return begin_anew();
    const Turn next = attendance.next();
    members_ = next.members;
    newcomers_ = next.joined;
    ++generation_;
  } catch (...) {
    begin_anew();
    throw;
  }
  throw Regroup();
}

}  // namespace tacit
