// Keeps a corrupted model on one rank from reaching the other ranks.
#pragma once

#include <array>
#include <string>
#include <vector>

#include "method/node_settings.h"

namespace tacit {

// Checks a rank's update, the change of its model since the last round, before the next round sends it. An
// update is rejected if it is not finite, or if it stands out from this rank's recent updates, from its
// peers' current ones, and from how much theirs have grown. Ranks post their update norms to each other in
// every check, but only a rank with a suspicious update waits for them, so a healthy run gets no extra
// barrier.
class UpdateGuard {
 public:
  // The references must outlive the guard. `names` identify the ranks in errors and `warnings`.
  UpdateGuard(Engine& engine, std::vector<std::string> names, std::vector<std::string>& warnings);

  // Returns whether the update may be sent. All ranks must call this in the same steps. Throws RuntimeError
  // if this rank's updates keep being rejected.
  bool accepts(long step, const UpdateNorm& update);
  // Returns whether the update is small enough to be accepted regardless of the other ranks. Does not
  // communicate.
  [[nodiscard]] bool is_ordinary(const UpdateNorm& update) const;
  // Returns whether any accepted update has been other than zero.
  [[nodiscard]] bool has_seen_update() const { return recent_norm_ > 0; }
  // Completes the exchange of the last check. Must be called before the engine's run ends.
  void finish();

 private:
  struct UpdateReport {
    double norm = 0;    // of the update
    double limit = 0;   // a larger norm is compared with the peers' updates
    double growth = 0;  // `norm` over the recent norm; 0 if there is none
  };

  [[nodiscard]] UpdateReport measure(const UpdateNorm& update) const;
  void receive();
  [[nodiscard]] double median_of_others(std::size_t index, double UpdateReport::*field) const;
  [[nodiscard]] bool is_outlier(std::size_t index) const;
  [[nodiscard]] std::string describe(std::size_t index) const;

  Engine& engine_;
  const std::vector<std::string> names_;
  std::vector<std::string>& warnings_;
  std::vector<int> peers_;
  std::vector<UpdateReport> reports_;  // of `peers_`, then this rank's
  std::array<double, 3> sent_{};
  Request request_;
  bool received_ = false;
  long checks_ = 0, step_ = 0;
  double recent_norm_ = 0;  // decaying maximum of accepted update norms; 0 before the first
  int rejections_in_a_row_ = 0;
};

}  // namespace tacit
