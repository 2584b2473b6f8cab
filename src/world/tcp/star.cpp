#include "world/tcp/star.h"

#include <algorithm>
#include <utility>

namespace tacit::tcp {

Star::Star(Scheduler& loop, Membership& members, const Patience& patience, Call call)
    : loop_(loop), members_(members), patience_(patience), call_(std::move(call)) {}

void Star::let_members_change(bool may) {
  may_change_ = may;
  controls_.back()->let_members_change(may);
}

void Star::use(std::unique_ptr<Control> control, int centre) {
  coordinator_ = nullptr;
  centre_ = centre;
  control->let_members_change(may_change_);
  if (!controls_.empty()) controls_.back()->retire(centre);
  controls_.push_back(std::move(control));
  control_ = controls_.back().get();
}

std::unique_ptr<Coordinator> Star::new_centre() {
  return std::make_unique<Coordinator>(loop_, members_, patience_,
                                       [this](std::vector<int> away) { look_for(std::move(away)); });
}

Coordinator& Star::lead(std::unique_ptr<Coordinator> coordinator) {
  Coordinator* const centre = coordinator.get();
  use(std::move(coordinator), members_.rank());
  coordinator_ = centre;
  for (AuthenticatedPeer& peer : std::exchange(early_, {})) coordinator_->enter(std::move(peer));
  return *coordinator_;
}

void Star::enter(AuthenticatedPeer peer) {
  coordinator_ != nullptr ? coordinator_->enter(std::move(peer)) : early_.push_back(std::move(peer));
}

void Star::follow(Called centre, bool joins) {
  if (joins) may_change_ = true;  // several coordinators may fail before the caller enables this
  const auto number = static_cast<int>(centre.hello.rank);
  const auto lost = [this, number, joins](const std::string& why, int next) {
    const Generation last = members_.generation();
    // A rank that has not been a member yet has no model to continue with.
    if (joins && last.number == 1) return members_.fail(left_behind + ": " + why);
    std::vector<int> line = last.members;
    const auto there = std::find(line.begin(), line.end(), number);
    if (there != line.end()) line.erase(line.begin(), there + 1);
    if (next >= 0) {
      // The redirect may point to a rank that has already failed, so keep its sender as a fallback.
      if (std::exchange(sent_by_, number) != number) line.insert(line.begin(), number);
      line.insert(line.begin(), next);
    }
    find_centre(std::move(line), why);
  };
  const auto lives = [this, number] {
    for (AuthenticatedPeer& peer : std::exchange(early_, {}))
      control()->turn_away(std::move(peer), "", number);
  };
  use(make_client(loop_, members_, patience_, {number, std::move(centre.stream), lost, lives, joins}),
      number);
}

void Star::find_centre(std::vector<int> line, const std::string& why) {
  if (line.empty()) return members_.fail(left_behind + ": " + why);
  const int next = line.front();
  if (next == members_.rank()) {
    const Generation last = members_.begun();
    if (std::exchange(scattered_in_, last.number) != last.number) scattered_at_s_ = loop_.now();

    auto coordinator = new_centre();
    coordinator->succeed(why, scattered_at_s_);
    return void(lead(std::move(coordinator)));
  }
  call_(next, Purpose::control, [this, line = std::move(line), why](Called called) mutable {
    if (called.stream) return follow(std::move(called), false);
    line.erase(line.begin());
    find_centre(std::move(line), why);
  });
}

// Probes the missing ranks when this coordinator has no quorum. They may have evicted this rank, or may
// follow an older coordinator that was only briefly unreachable.
void Star::look_for(std::vector<int> others) {
  if (others.empty() || std::exchange(looks_, true)) return;
  const int next = others.front();
  others.erase(others.begin());
  const std::vector<int> all = members_.begun().members;
  const bool is_earlier =
      std::find(all.begin(), all.end(), next) < std::find(all.begin(), all.end(), members_.rank());
  call_(next, is_earlier ? Purpose::control : Purpose::look,
        [this, others = std::move(others), is_earlier, centre = coordinator_](Called called) mutable {
          looks_ = false;
          if (centre == nullptr || centre != coordinator_ || !centre->awaits()) return;
          const std::uint32_t begun = members_.begun().number;  // 0 if this rank has only just joined
          if (called.stream && begun > 0 && called.hello.epoch > begun) return centre->declare(left_behind);
          // a restarted process with an older member's rank
          const bool is_new = begun > 0 && called.hello.epoch == 0;
          if (called.stream && is_earlier && !is_new) return follow(std::move(called), false);
          look_for(std::move(others));
        });
}

}  // namespace tacit::tcp
