#include "runner/progress.h"

#include <fmt/format.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <string_view>

#include "runner/table.h"

namespace tacit {
namespace {

constexpr std::size_t curve_width = 18;
constexpr double patience_s = 10;  // the longest silence, where samples come

std::string bar(const Sample& sample, long steps) {
  const double share = steps > 0 ? static_cast<double>(sample.step) / static_cast<double>(steps) : 1;
  const std::size_t room = curve_width - 2;
  const auto full = static_cast<std::size_t>(std::lround(std::min(share, 1.0) * static_cast<double>(room)));
  return "[" + std::string(full, '=') + std::string(room - full, ' ') + "]";
}

// Whether the terminal knows letters beyond ASCII.
bool knows_letters() {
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
  const long whole = std::lround(seconds);
  if (whole < 60) return fmt::format("{}s", whole);
  if (whole < 3600) return fmt::format("{}m{:02}s", whole / 60, whole % 60);
  return fmt::format("{}h{:02}m", whole / 3600, whole / 60 % 60);
}

double since(std::chrono::steady_clock::time_point then) {
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - then).count();
}

}  // namespace

Progress::Progress(std::FILE* out, bool terminal, double pause_s)
    : out_(out), terminal_(terminal), letters_(knows_letters()), pause_s_(pause_s) {}

Progress::Progress() : Progress(stderr, isatty(STDERR_FILENO) != 0) {}

Progress Progress::of_many() {
  Progress progress;
  progress.many_ = true;
  return progress;
}

void Progress::start(const RunInfo& info) {
  name_ = info.name;
  steps_ = info.steps;
  next_step_ = std::max(1L, steps_ / 10);
  first_step_ = -1;
  losses_.clear();
  changes_ = 0;
  begun_ = said_ = said_change_ = Clock::now();
}

// What a line says, the most important first; on a terminal no more than fits, or it could not be rewritten.
std::string Progress::line(const Sample& sample) const {
  const double elapsed_s = since(begun_), spent_s = sample.waited_s + sample.computed_s + sample.mixed_s;
  std::vector<std::string> parts = {fmt::format("{}/{}", sample.step, steps_)};
  if (!losses_.empty()) parts.push_back(fmt::format("loss {:.4g}", losses_.back()));
  if (elapsed_s > 0 && sample.step > first_step_) {
    const double rate = static_cast<double>(sample.step - first_step_) / elapsed_s;
    if (sample.step < steps_)
      parts.push_back("eta " + duration(static_cast<double>(steps_ - sample.step) / rate));
    parts.push_back(fmt::format("{:.3g} steps/s", rate));
  }
  if (!std::isnan(sample.samples_per_s))
    parts.push_back(fmt::format("{} samples/s", short_number(sample.samples_per_s)));
  if (sample.waited_s > 0) parts.push_back(fmt::format("waits {:.0f}%", 100 * sample.waited_s / spent_s));
  if (sample.period > 0) parts.push_back(fmt::format("period {}", sample.period));
  std::string result = fmt::format("{:<16} ", name_);
  std::size_t width = result.size();
  if (terminal_) {
    result += (letters_ ? sparkline(losses_, curve_width) : bar(sample, steps_)) + " ";
    width += curve_width + 1;
  }
  for (const std::string& part : parts) {
    if (&part != parts.data()) width += 2 + part.size();
    if (terminal_ && width >= columns()) break;
    result += (&part == parts.data() ? "" : "  ") + part;
  }
  return result;
}

bool Progress::due(long step) {
  const double silent_s = since(said_);
  if (silent_s < pause_s_ || (step < next_step_ && silent_s < patience_s)) return false;
  next_step_ = step + std::max(1L, steps_ / 10);
  return true;
}

void Progress::write(const std::string& text) {
  fmt::print(out_, "{}{}", terminal_ ? "\r\033[K" : "", text);
  std::fflush(out_);
}

void Progress::say(const std::string& text) {
  write(text);
  said_ = Clock::now();
}

void Progress::say_changes() {
  if (changes_ == 0) return;
  write(describe(change_, changes_) + "\n");
  changes_ = 0;
  said_change_ = Clock::now();
}

void Progress::change(const PeriodChange& change) {
  if (many_) return;
  const long from = changes_ == 0 ? change.from : change_.from;
  change_ = change;
  change_.from = from;
  ++changes_;
  if (since(said_change_) >= pause_s_) say_changes();
}

void Progress::regroup(const MemberChange& change) {
  write(fmt::format("{}: {}\n", name_, describe(change)));
}

void Progress::warn(const Warning& warning) {
  write(fmt::format("warning: {}: {}\n", name_, warning.text));
}

void Progress::sample(const Sample& sample) {
  if (first_step_ < 0) {
    first_step_ = sample.step;
    begun_ = Clock::now();
  }
  const double loss = std::isnan(sample.loss) ? sample.train_loss : sample.loss;
  if (!std::isnan(loss)) losses_.push_back(loss);
  if (since(said_change_) >= pause_s_) say_changes();
  if (terminal_) {
    say(line(sample));
  } else if (sample.step < steps_ && sample.step > 0 && due(sample.step)) {
    say(line(sample) + "\n");
  }
}

void Progress::finish(const Summary& summary) {
  if (many_) return terminal_ ? write("") : void();
  say_changes();
  say(line(summary.last) + "\n");
}

}  // namespace tacit
