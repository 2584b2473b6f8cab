// The trainer's warning about a rank that is persistently slower than the others.
#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "session/table.h"
#include "session/trainer.h"

namespace tacit {
namespace {

// Returns a warning if the other ranks spend much of their time waiting for one rank, or else an empty
// string.
std::string warning_of_pace(const Spent& spent, const Run& run) {
  constexpr double noticed_s = 10, much = 0.2;
  const auto nodes = static_cast<double>(spent.nodes.size());
  if (nodes < 2 || spent.steps_s < nodes * noticed_s) return "";
  std::vector<double> times_s;
  for (const Spent::Node& one : spent.nodes) times_s.push_back(one.computed_s);
  const auto slowest = std::max_element(times_s.begin(), times_s.end());
  const int rank = run.world.members()[static_cast<std::size_t>(slowest - times_s.begin())];
  const double slowest_s = *slowest;
  times_s.erase(slowest);
  const double usual_s = median(std::move(times_s));
  const double lost = nodes * (slowest_s - usual_s) / spent.steps_s;
  if (lost < much) return "";
  return fmt::format(
      "rank {} takes {:.1f} times as long for a batch as the others, who wait {:.0f} % of the time for it: "
      "{}",
      rank, slowest_s / usual_s, 100 * lost,
      run.storage != nullptr ? "give it smaller batches, and tell each rank's size by `batch`"
                             : "give them more to do, as in --task 'unequal(TASK, batches=[2, 2, 1])'");
}

}  // namespace

void Trainer::look_at_pace(const Spent& spent) {
  if (told_pace_ || run_.info.modelled_time) return;
  spent_so_far_.add(spent);
  const std::string text = warning_of_pace(spent_so_far_, run_);
  told_pace_ = !text.empty();
  if (told_pace_) warn(text);
}

// A program may never log, and may pause to evaluate or save. Its ranks therefore exchange their median batch
// times in a small round of their own, at steps 32, 64, ... 1024 and then every 1024 steps.
void Trainer::compare_batch_times() {
  constexpr long first = 32, every = 1024;
  if (batch_times_s_.empty()) compared_s_ = engine_.now();
  const bool due =
      step_ >= first && (step_ % every == 0 || std::has_single_bit(static_cast<std::size_t>(step_)));
  if (!due) return;
  const auto is_unknown = [](double seconds) { return std::isnan(seconds); };
  const std::vector<double> own = std::exchange(batch_times_s_, {});
  if (engine_.size() > Ledger::most_listed) return;
  std::vector<double> sums(static_cast<std::size_t>(engine_.size()) + 1);  // by rank, then the elapsed time
  const bool timed = !own.empty() && std::none_of(own.begin(), own.end(), is_unknown);
  sums[static_cast<std::size_t>(engine_.rank())] = timed ? median(own) : unknown;
  sums.back() = engine_.now() - std::exchange(compared_s_, engine_.now());
  measurement_.sum(step_, sums);
  if (std::any_of(sums.begin(), sums.end(), is_unknown)) return;  // a rank is new or has run out of data
  Spent spent;
  spent.steps_s = sums.back();
  sums.pop_back();
  for (const double batch_s : sums)
    spent.nodes.push_back({.computed_s = batch_s * static_cast<double>(own.size())});
  look_at_pace(spent);
}

}  // namespace tacit
