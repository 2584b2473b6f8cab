#include "runner/trace.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstring>
#include <fstream>
#include <limits>
#include <nlohmann/json.hpp>

#include "session/draft.h"
#include "session/json.h"

namespace tacit {
namespace {

constexpr std::array<std::string_view, 6> names = {"gradient",  "update",    "mixing",
                                                   "averaging", "measuring", "saving"};

void append_rank(std::string& text, std::size_t rank, const std::string& host) {
  text +=
      fmt::format(R"({{"ph":"M","pid":{0},"tid":0,"name":"process_name","args":{{"name":{1}}}}},)"
                  "\n"
                  R"({{"ph":"M","pid":{0},"tid":0,"name":"process_sort_index","args":{{"sort_index":{0}}}}},)"
                  "\n"
                  R"({{"ph":"M","pid":{0},"tid":0,"name":"thread_name","args":{{"name":"node"}}}},)"
                  "\n",
                  rank, text_of(fmt::format("rank {} ({})", rank, host)));
}

constexpr int beats = 8;  // that rank 0 exchanges with each other node to compare clocks

// Of one start of one machine; a container may have a clock of its own.
std::string clock_name() {
  std::string name;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> name;
  std::error_code none;
  return name + std::filesystem::read_symlink("/proc/self/ns/time", none).string();
}

class Traced final : public NodeProgram {
 public:
  Traced(std::unique_ptr<Trainer> trainer, const RunConfig& run, Engine& engine);

  bool advance() override;
  void leave() override { trainer_->leave(); }

 private:
  // By which clock a node's times are. Where it is the same one they only count from other moments.
  struct Origin {
    std::array<char, 64> host = {};
    std::array<char, 64> clock = {};  // names it
    double zero_s = 0;
    double least_s = 0;  // that a message from rank 0 seemed to take
  };

  [[nodiscard]] Origin origin() const;
  [[nodiscard]] int clock_rounds() const;
  void compare_clocks(long phase);
  void send_clock();
  void hear_clock();
  void send_track();
  void write_trace();
  [[nodiscard]] double shift_of(const Origin& other, int rank) const;

  const RunConfig& run_;
  Engine& engine_;
  const std::unique_ptr<Trainer> trainer_;
  Track track_;
  bool trains_ = true;
  long phase_ = 0;  // since training ended
  std::vector<int> others_;
  std::vector<double> least_s_;  // at rank 0: that a message from each seemed to take
  int peer_ = 0;
  double sent_s_ = 0;
  std::vector<std::byte> message_;
  Request request_;
};

Traced::Traced(std::unique_ptr<Trainer> trainer, const RunConfig& run, Engine& engine)
    : run_(run), engine_(engine), trainer_(std::move(trainer)), track_(run.options.trace, engine.size()) {
  trainer_->set_tracer([this](long step, Activity activity, double began_s, double waited_s, double ended_s) {
    track_.add(step, activity, {began_s, waited_s, ended_s});
  });
}

// Modelled clocks are one.
int Traced::clock_rounds() const {
  return run_.world.simulated() ? 0 : beats * (engine_.size() - 1);
}

bool Traced::advance() {
  if (trains_) {
    if (trainer_->advance()) return true;
    trains_ = false;
    if (run_.options.folder.empty() || trainer_->has_left()) return false;
    least_s_.assign(static_cast<std::size_t>(engine_.size()), std::numeric_limits<double>::infinity());
  }
  const long phase = phase_++;
  if (phase < 2L * clock_rounds()) {
    compare_clocks(phase);
    return true;
  }
  switch (phase - 2L * clock_rounds()) {
    case 0: send_track(); return true;
    case 1:
      if (engine_.rank() == 0) write_trace();
      return true;
    default: request_.wait_sent(); return false;
  }
}

// Two phases a beat: what one sends, the next hears.
void Traced::compare_clocks(long phase) {
  const int other = 1 + static_cast<int>(phase / 2) / beats;
  if (engine_.rank() != 0 && engine_.rank() != other) return;
  peer_ = engine_.rank() == 0 ? other : 0;
  if (phase % 2 == 0) {
    send_clock();
  } else {
    hear_clock();
  }
}

void Traced::send_clock() {
  request_.wait_sent();
  sent_s_ = engine_.now();
  const std::span peer(&peer_, 1);
  request_ = engine_.exchange({Channel::tracks, phase_, {{}, {}, std::span(&sent_s_, 1)}, peer, peer});
}

void Traced::hear_clock() {
  const double sent_s = request_.wait().front().scalars.front();
  double& least_s = least_s_[static_cast<std::size_t>(peer_)];
  least_s = std::min(least_s, engine_.now() - sent_s);
  request_.release();
}

Traced::Origin Traced::origin() const {
  Origin origin;
  gethostname(origin.host.data(), origin.host.size() - 1);
  origin.least_s = least_s_.front();
  if (run_.world.simulated()) return origin;
  const std::string clock = clock_name();
  std::copy_n(clock.begin(), std::min(clock.size(), origin.clock.size() - 1), origin.clock.begin());
  const auto now = std::chrono::steady_clock::now().time_since_epoch();
  origin.zero_s = std::chrono::duration<double>(now).count() - engine_.now();
  return origin;
}

void Traced::send_track() {
  request_.wait_sent();
  for (int rank = 1; rank < engine_.size() && engine_.rank() == 0; ++rank) others_.push_back(rank);
  const std::size_t most = sizeof(Origin) + track_.room() * sizeof(Interval);
  if (engine_.rank() == 0) {
    request_ = engine_.exchange({Channel::tracks, phase_, {}, {}, others_, most});
    return;
  }
  const Origin mine = origin();
  const auto intervals = std::as_bytes(track_.intervals());
  message_.resize(sizeof mine + intervals.size());
  std::memcpy(message_.data(), &mine, sizeof mine);
  std::copy(intervals.begin(), intervals.end(), message_.begin() + sizeof mine);
  peer_ = 0;
  request_ = engine_.exchange({Channel::tracks, phase_, {{}, message_, {}}, std::span(&peer_, 1), {}, most});
}

// Between machines a message takes as long there as back, so what it seems to take differs by twice the
// shift.
double Traced::shift_of(const Origin& other, int rank) const {
  const Origin mine = origin();
  if (other.clock == mine.clock) return other.zero_s - mine.zero_s;
  return (least_s_[static_cast<std::size_t>(rank)] - other.least_s) / 2;
}

void Traced::write_trace() {
  const Origin mine = origin();
  const auto own = track_.intervals();
  std::vector<RankTrack> ranks = {{mine.host.data(), 0, {own.begin(), own.end()}}};
  if (!others_.empty()) {
    for (const Message& message : request_.wait()) {
      Origin other;
      std::memcpy(&other, message.bytes.data(), sizeof other);
      const auto rest = message.bytes.subspan(sizeof other);
      RankTrack track{other.host.data(), shift_of(other, static_cast<int>(ranks.size())), {}};
      track.intervals.resize(rest.size() / sizeof(Interval));
      if (!rest.empty()) std::memcpy(track.intervals.data(), rest.data(), rest.size());
      ranks.push_back(std::move(track));
    }
    request_.release();
  }
  for (RankTrack& track : ranks) track.full = track.intervals.size() == track_.room();
  try {
    write_file(run_.options.folder / "trace.json", chrome_trace(ranks), Draft::Care::durable);
  } catch (const Unwritten& error) {
    trainer_->warn(error.what());
  }
}

}  // namespace

Track::Track(const Window& window, int nodes)
    : window_(window), room_(window.empty() ? 0 : most_intervals / static_cast<std::size_t>(nodes)) {
  intervals_.reserve(room_);
}

void Track::add(const Interval& interval) {
  if (interval.to_s > interval.from_s && intervals_.size() < room_) intervals_.push_back(interval);
}

void Track::add(long step, Activity what, const Times& times) {
  if (!window_.holds(step)) return;
  const auto number = static_cast<std::int32_t>(step);
  const double works_from_s = std::min(times.began_s + times.waited_s, times.ended_s);
  add({times.began_s, works_from_s, number, what, true});
  add({works_from_s, times.ended_s, number, what});
}

std::string chrome_trace(std::span<const RankTrack> ranks) {
  double first_s = std::numeric_limits<double>::infinity();
  for (const RankTrack& track : ranks) {
    if (!track.intervals.empty()) first_s = std::min(first_s, track.intervals.front().from_s + track.shift_s);
  }
  const bool cut = std::any_of(ranks.begin(), ranks.end(), [](const RankTrack& track) { return track.full; });
  std::string text = "{\"displayTimeUnit\":\"ms\",";
  if (cut)
    text += "\"otherData\":{\"left out\":\"the last steps asked for: there was no room; ask for fewer\"},";
  text += "\"traceEvents\":[\n";
  for (std::size_t rank = 0; rank < ranks.size(); ++rank) {
    append_rank(text, rank, ranks[rank].host);
    for (const Interval& one : ranks[rank].intervals) {
      const std::string_view name = names[static_cast<std::size_t>(one.what)];
      text += fmt::format(
          R"({{"ph":"X","pid":{},"tid":0,"ts":{:.3f},"dur":{:.3f},"name":"{}","args":{{"step":{},"for":"{}"}}}},)"
          "\n",
          rank, 1e6 * (one.from_s + ranks[rank].shift_s - first_s), 1e6 * (one.to_s - one.from_s),
          one.waits ? "waiting" : name, one.step, name);
    }
  }
  if (!ranks.empty()) text.resize(text.size() - 2);
  return text + "\n]}\n";
}

std::unique_ptr<NodeProgram> traced(std::unique_ptr<Trainer> trainer, const RunConfig& run, Engine& engine) {
  return std::make_unique<Traced>(std::move(trainer), run, engine);
}

}  // namespace tacit
