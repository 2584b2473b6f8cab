#include "runner/progress.h"

#include <fmt/format.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <string_view>

#include "base/system.h"
#include "runner/table.h"

namespace tacit {
namespace {

constexpr std::size_t curve_width = 18;
constexpr double max_interval_s = 10;  // longest time between lines while records arrive

std::string bar(const LogRecord& record, long steps) {
  const double fraction = steps > 0 ? static_cast<double>(record.step) / static_cast<double>(steps) : 1;
  const std::size_t inner_width = curve_width - 2;
  const auto full =
      static_cast<std::size_t>(std::lround(std::min(fraction, 1.0) * static_cast<double>(inner_width)));
  return "[" + std::string(full, '=') + std::string(inner_width - full, ' ') + "]";
}

// Returns whether the locale uses UTF-8.
bool locale_is_utf8() {
  for (const char* name : {"LC_ALL", "LC_CTYPE", "LANG"}) {
    const char* value = std::getenv(name);
    if (value == nullptr || *value == '\0') continue;
    const std::string_view text = value;
    return text.find("UTF-8") != std::string_view::npos || text.find("utf8") != std::string_view::npos;
  }
  return false;
}

std::size_t columns() {
  winsize size{};
  return ioctl(STDERR_FILENO, TIOCGWINSZ, &size) == 0 && size.ws_col > 0 ? size.ws_col : 100;
}

std::string short_number(double value) {
  if (value >= 1e6) return fmt::format("{:.3g}M", value / 1e6);
  return value >= 1e3 ? fmt::format("{:.3g}k", value / 1e3) : fmt::format("{:.3g}", value);
}

std::string duration(double seconds) {
  const long rounded = std::lround(seconds);
  if (rounded < 60) return fmt::format("{}s", rounded);
  if (rounded < 3600) return fmt::format("{}m{:02}s", rounded / 60, rounded % 60);
  return fmt::format("{}h{:02}m", rounded / 3600, rounded / 60 % 60);
}

double seconds_since(double time_s) {
  return monotonic_seconds() - time_s;
}

}  // namespace

std::string describe(const PeriodChange& change, long count) {
  std::string result = fmt::format("step {}: period ", change.step);
  result += change.from == change.to ? fmt::format("stays {}", change.to)
                                     : fmt::format("{} -> {}", change.from, change.to);
  if (change.bits > 0)
    result += fmt::format(", {:.2g} bits per parameter, {}", change.bits,
                          change.overlaps ? "overlapped" : "blocking");
  if (change.scatters) result += ", reduce-scatter";
  if (count > 1) result += fmt::format(" ({} changes)", count);
  result += ": " + change.reason;
  if (std::isfinite(change.value) && change.value != 0) result += fmt::format(" {:.3g}", change.value);
  return result;
}

ProgressPrinter::ProgressPrinter(std::FILE* out, bool terminal, double min_interval_s)
    : out_(out), terminal_(terminal), utf8_(locale_is_utf8()), min_interval_s_(min_interval_s) {}

ProgressPrinter::ProgressPrinter() : ProgressPrinter(stderr, isatty(STDERR_FILENO) != 0) {}

ProgressPrinter ProgressPrinter::for_multiple_runs() {
  ProgressPrinter progress;
  progress.multi_run_ = true;
  return progress;
}

void ProgressPrinter::on_start(const RunInfo& info) {
  name_ = info.name;
  steps_ = info.steps;
  next_step_ = std::max(1L, steps_ / 10);
  first_step_ = -1;
  losses_.clear();
  num_pending_changes_ = 0;
  start_s_ = last_status_s_ = last_change_s_ = monotonic_seconds();
}

// Orders the parts by importance. On a terminal, drops those that do not fit: a wrapped line cannot be
// redrawn.
std::string ProgressPrinter::format_line(const LogRecord& record) const {
  const double elapsed_s = seconds_since(start_s_),
               total_s = record.wait_s + record.compute_s + record.mixing_s;
  std::vector<std::string> parts = {fmt::format("{}/{}", record.step, steps_)};
  if (!losses_.empty()) parts.push_back(fmt::format("loss {:.4g}", losses_.back()));
  if (elapsed_s > 0 && record.step > first_step_) {
    const double steps_per_s = static_cast<double>(record.step - first_step_) / elapsed_s;
    if (record.step < steps_)
      parts.push_back("eta " + duration(static_cast<double>(steps_ - record.step) / steps_per_s));
    parts.push_back(fmt::format("{:.3g} steps/s", steps_per_s));
  }
  if (!std::isnan(record.samples_per_s))
    parts.push_back(fmt::format("{} samples/s", short_number(record.samples_per_s)));
  if (record.wait_s > 0) parts.push_back(fmt::format("waiting {:.0f}%", 100 * record.wait_s / total_s));
  if (record.period > 0) parts.push_back(fmt::format("period {}", record.period));
  std::string result = fmt::format("{:<16} ", name_);
  std::size_t width = result.size();
  if (terminal_) {
    result += (utf8_ ? sparkline(losses_, curve_width) : bar(record, steps_)) + " ";
    width += curve_width + 1;
  }
  for (const std::string& part : parts) {
    if (&part != parts.data()) width += 2 + part.size();
    if (terminal_ && width >= columns()) break;
    result += (&part == parts.data() ? "" : "  ") + part;
  }
  return result;
}

void ProgressPrinter::write(const std::string& text) {
  fmt::print(out_, "{}{}", terminal_ ? "\r\033[K" : "", text);
  std::fflush(out_);
}

void ProgressPrinter::flush_period_changes() {
  if (num_pending_changes_ == 0) return;
  write(describe(pending_change_, num_pending_changes_) + "\n");
  num_pending_changes_ = 0;
  last_change_s_ = monotonic_seconds();
}

void ProgressPrinter::on_period_change(const PeriodChange& change) {
  if (multi_run_) return;
  const long from = num_pending_changes_ == 0 ? change.from : pending_change_.from;
  pending_change_ = change;
  pending_change_.from = from;
  ++num_pending_changes_;
  if (seconds_since(last_change_s_) >= min_interval_s_) flush_period_changes();
}

void ProgressPrinter::on_membership_change(const MembershipChange& change) {
  write(fmt::format("{}: {}\n", name_, describe(change)));
}

void ProgressPrinter::on_warning(const Warning& warning) {
  write(fmt::format("warning: {}: {}\n", name_, warning.text));
}

void ProgressPrinter::on_metrics(const LogRecord& record) {
  if (first_step_ < 0) {
    first_step_ = record.step;
    start_s_ = monotonic_seconds();
  }
  const double loss = std::isnan(record.loss) ? record.train_loss : record.loss;
  if (!std::isnan(loss)) losses_.push_back(loss);
  if (seconds_since(last_change_s_) >= min_interval_s_) flush_period_changes();
  if (terminal_) return write(format_line(record));
  const double idle_s = seconds_since(last_status_s_);
  const bool due = idle_s >= min_interval_s_ && (record.step >= next_step_ || idle_s >= max_interval_s);
  if (!due || record.step <= 0 || record.step >= steps_) return;
  write(format_line(record) + "\n");
  next_step_ = record.step + std::max(1L, steps_ / 10);
  last_status_s_ = monotonic_seconds();
}

void ProgressPrinter::on_finish(const Summary& summary) {
  if (multi_run_) return terminal_ ? write("") : void();
  flush_period_changes();
  write(format_line(summary.last) + "\n");
}

}  // namespace tacit
