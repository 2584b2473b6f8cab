#pragma once

#include <cstdint>
#include <string>

#include "base/system.h"

namespace tacit {

// Shows the progress of a copy on stderr: in place on a terminal, and otherwise as a line every ten seconds.
class ProgressBar {
 public:
  // `total_bytes` must be positive.
  ProgressBar(std::string label, std::uint64_t total_bytes);
  ~ProgressBar();
  ProgressBar(const ProgressBar&) = delete;
  ProgressBar& operator=(const ProgressBar&) = delete;

  void update(std::uint64_t bytes);

 private:
  void draw();

  const std::string label_;
  const std::uint64_t total_;
  const bool is_terminal_;
  const double begin_s_ = monotonic_seconds();
  double drawn_s_ = 0;
  std::uint64_t done_ = 0;
};

}  // namespace tacit
