#include "world/status.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <charconv>
#include <chrono>

namespace tacit {
namespace {

// Shorter gaps between heartbeats are normal and not reported.
constexpr double silence_s = 2;

using Clock = std::chrono::steady_clock;
using Row = std::array<std::string, 5>;

std::string place_of(const Status& status) {
  return status.step < 0 ? "" : fmt::format(" at step {}", status.step);
}

std::string wait_of(const Status& status, double lasting_s) {
  std::string text = fmt::format("waiting {:.1f} s", lasting_s);
  if (status.peer >= 0) text += fmt::format(" for rank {}", status.peer);
  text += fmt::format("{} ({}, phase {}", place_of(status), name_of(status.channel), status.phase);
  if (status.expected > 0) text += fmt::format(", {:.0f} of {:.0f} bytes", status.bytes, status.expected);
  return text + ")";
}

std::string work_of(const Status& status, double lasting_s) {
  switch (status.doing) {
    case Doing::starting: return fmt::format("starting for {:.1f} s", lasting_s);
    case Doing::computing: return fmt::format("computing for {:.1f} s{}", lasting_s, place_of(status));
    case Doing::waiting: return wait_of(status, lasting_s);
    case Doing::finishing: return fmt::format("finishing for {:.1f} s", lasting_s);
    case Doing::ended: return "exited";
  }
  return "";
}

Row row_of(std::size_t rank, const Member& member) {
  return {fmt::format("{}", rank), member.host, fmt::format("{}", member.pid), member.address,
          member.interface};
}

// A signal handler can reach the status only through global variables.
struct {
  std::atomic<int> rank{-1}, peer{-1}, phase{0};
  std::atomic<Doing> doing{Doing::starting};
  std::atomic<Channel> channel{Channel::gradients};
  std::atomic<long> step{-1};
  std::atomic<Clock::rep> since{0};
} last;

// Appends strings and integers to a fixed buffer, truncating when it is full.
class Words {
 public:
  explicit Words(std::span<char> out) : out_(out) {}

  template <class... Parts>
  void operator()(const Parts&... parts) {
    (add(parts), ...);
  }
  [[nodiscard]] std::size_t used() const { return used_; }

 private:
  void add(std::string_view text) {
    const std::size_t size = std::min(text.size(), out_.size() - used_);
    std::copy_n(text.begin(), size, out_.begin() + static_cast<std::ptrdiff_t>(used_));
    used_ += size;
  }
  void add(long number) {
    char digits[24];
    add(std::string_view(digits, std::to_chars(digits, digits + sizeof digits, number).ptr));
  }

  std::span<char> out_;
  std::size_t used_ = 0;
};

}  // namespace

std::string_view name_of(Doing doing) {
  constexpr std::array<std::string_view, 5> names = {"starting", "computing", "waiting", "finishing",
                                                     "ended"};
  return names.at(static_cast<std::size_t>(doing));
}

std::string describe(int rank, const Member& member) {
  return fmt::format("rank {} (host {}, pid {})", rank, member.host, member.pid);
}

std::string describe(int rank, const Member& member, const Status& status, double age_s) {
  const double lasting_s = std::max(0.0, status.now - status.since);
  std::string text = fmt::format("{}: {}", describe(rank, member), work_of(status, lasting_s));
  if (age_s >= silence_s && status.doing != Doing::ended) text += fmt::format("; no heartbeat for {:.1f} s", age_s);
  return text;
}

std::string table(const std::vector<Member>& members) {
  const Row head = {"rank", "host", "pid", "address", "interface"};
  std::vector<Row> rows;
  for (std::size_t rank = 0; rank < members.size(); ++rank) rows.push_back(row_of(rank, members[rank]));
  std::array<std::size_t, head.size()> widths{};
  for (const Row& row : rows) {
    for (std::size_t i = 0; i < row.size(); ++i) widths[i] = std::max(widths[i], row[i].size());
  }
  rows.insert(rows.begin(), head);
  std::string text;
  for (const Row& row : rows) {
    std::string line;
    for (std::size_t i = 0; i < row.size(); ++i) {
      if (widths[i] > 0) line += fmt::format("{:<{}}  ", row[i], std::max(widths[i], head[i].size()));
    }
    text += line.substr(0, line.find_last_not_of(' ') + 1) + "\n";
  }
  return text;
}

void remember(int rank, const Status& status) {
  constexpr auto any = std::memory_order_relaxed;
  last.rank.store(rank, any);
  last.doing.store(status.doing, any);
  last.channel.store(status.channel, any);
  last.peer.store(status.peer, any);
  last.phase.store(status.phase, any);
  last.step.store(status.step, any);
  const std::chrono::duration<double> lasting(status.now - status.since);
  last.since.store(
      (Clock::now() - std::chrono::duration_cast<Clock::duration>(lasting)).time_since_epoch().count(), any);
}

std::size_t last_words(std::span<char> out) {
  constexpr long tenths = 10;
  Words say(out);
  if (last.rank < 0) return 0;
  const auto passed = Clock::now().time_since_epoch() - Clock::duration(last.since);
  const long lasting = std::chrono::duration_cast<std::chrono::milliseconds>(passed).count() / 100;
  say("rank ", long{last.rank}, " was ", name_of(last.doing), " for ", lasting / tenths, ".",
      lasting % tenths, " s");
  const bool waits = last.doing == Doing::waiting;
  if (waits && last.peer >= 0) say(" for rank ", long{last.peer});
  if (waits || last.step >= 0) say(" at step ", long{last.step});
  if (waits) say(" (", name_of(last.channel), ", phase ", long{last.phase}, ")");
  return say.used();
}

}  // namespace tacit
