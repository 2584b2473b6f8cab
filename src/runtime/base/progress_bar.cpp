#include "base/progress_bar.h"

#include <fmt/format.h>
#include <unistd.h>

#include <cstdio>
#include <utility>

namespace tacit {

ProgressBar::ProgressBar(std::string label, std::uint64_t total_bytes)
    : label_(std::move(label)), total_(total_bytes), is_terminal_(isatty(STDERR_FILENO) != 0) {
  draw();
}

ProgressBar::~ProgressBar() {
  if (is_terminal_) (void)std::fputc('\n', stderr);
}

void ProgressBar::update(std::uint64_t bytes) {
  const double interval_s = is_terminal_ ? 0.2 : 10;
  const bool has_advanced = std::exchange(done_, bytes) != bytes;
  if (has_advanced && (done_ == total_ || monotonic_seconds() > drawn_s_ + interval_s)) draw();
}

void ProgressBar::draw() {
  constexpr std::uint64_t width = 15;
  drawn_s_ = monotonic_seconds();
  const double done_mb = 1e-6 * static_cast<double>(done_);
  const double total_mb = 1e-6 * static_cast<double>(total_);
  std::string line =
      fmt::format("tacit: {} [{:<{}}] {:.1f}/{:.1f} MB", label_,
                  std::string(width * std::min(done_, total_) / total_, '#'), width, done_mb, total_mb);
  if (done_ > 0 && done_ < total_)
    line += fmt::format(", {:.0f} s left", (drawn_s_ - begin_s_) * (total_mb - done_mb) / done_mb);
  (void)std::fputs((is_terminal_ ? "\r" + line + "\033[K" : line + '\n').c_str(), stderr);
}

}  // namespace tacit
