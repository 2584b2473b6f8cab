// This process's view of the control plane across coordinator failovers. If the coordinator is lost, the next
// oldest member takes over. Use only on the event loop thread unless noted otherwise.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "world/tcp/coordinator.h"

namespace tacit::tcp {

class Star {
 public:
  // Connects to a member, either to use it as the coordinator or to probe it.
  using Call = std::function<void(int rank, Purpose purpose, std::function<void(Called)> done)>;

  Star(Scheduler& loop, Membership& members, const Patience& patience, Call call);

  // Returns the active endpoint, or nullptr before lead() or follow(). Thread-safe.
  [[nodiscard]] Control* control() const { return control_; }
  // Makes this process the coordinator.
  Coordinator& lead() { return lead(new_centre()); }
  [[nodiscard]] bool leads() const { return coordinator_ != nullptr; }
  // Returns the coordinator's rank.
  [[nodiscard]] int centre() const { return centre_; }
  // Follows a newly connected coordinator. `joining` is true if this process has not been a member yet.
  void follow(Called centre, bool joins);
  // Accepts a peer that considers this process the coordinator, which it may be about to become.
  void enter(AuthenticatedPeer peer);
  void let_members_change(bool may);

 private:
  void use(std::unique_ptr<Control> control, int centre);
  Coordinator& lead(std::unique_ptr<Coordinator> coordinator);
  void find_centre(std::vector<int> line, const std::string& why);
  void look_for(std::vector<int> others);
  std::unique_ptr<Coordinator> new_centre();

  Scheduler& loop_;
  Membership& members_;
  const Patience patience_;
  const Call call_;
  bool may_change_ = false, looks_ = false;
  // The generation in which the current failover began, and its start time.
  std::optional<std::uint32_t> scattered_in_;
  double scattered_at_s_ = 0;
  std::vector<AuthenticatedPeer> early_;            // held until the coordinator is known
  int sent_by_ = -1;                                // the rank that last redirected this process
  std::vector<std::unique_ptr<Control>> controls_;  // the node may still use a retired endpoint
  std::atomic<Control*> control_{nullptr};
  int centre_ = 0;
  Coordinator* coordinator_ = nullptr;  // the active endpoint, if this rank is the coordinator
};

}  // namespace tacit::tcp
