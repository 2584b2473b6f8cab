#include "backends/replay_backend.h"

#include <algorithm>
#include <cmath>
#include <deque>
#include <fstream>
#include <list>
#include <map>
#include <thread>

#include "backends/process_engine.h"
#include "base/system.h"

namespace tacit {
namespace {

constexpr double replay_timeout_s = 1e7;  // the caller's poll callback limits a wait
constexpr auto file_poll_interval = std::chrono::milliseconds(1);

// Carries the messages of one engine, each in a file. They move only while this rank waits.
class FileTransport final : public Transport {
 public:
  FileTransport(const DecisionLog& log, const std::string& engine_id, int rank, int size)
      : log_(log), prefix_(log.exchange_directory() / engine_id), rank_(rank), size_(size) {}

  std::size_t chunk_size() const override { return std::size_t{1} << 40; }
  bool has_async_progress() const override { return true; }  // as in the logged run
  void attach(TransportObserver* observer) override { observer_ = observer; }
  std::string describe_others() const override { return ""; }
  const Member& member(int /*rank*/) const override { return member_; }

  void send(const SendOp& op) override {
    publish_file(next_file(rank_, op.peer, op.tag), std::as_bytes(op.scalars), op.payload);
    sent_.push_back(op);
  }
  void receive(const ReceiveOp& op) override {
    expected_.emplace_back(next_file(op.peer, rank_, op.tag), op);
  }

  // A site that was killed continues for as long as another may need its messages.
  bool wait(const std::atomic<int>& pending, double seconds) override {
    const double until_s = monotonic_seconds() + seconds;
    for (deliver(); pending != 0 && monotonic_seconds() < until_s; deliver()) {
      if (!log_.peek() && have_all_finished()) log_.fail_at_end();
      std::this_thread::sleep_for(file_poll_interval);
    }
    return pending == 0;
  }

  // Reports that this rank needs no more messages, and returns whether all ranks have done so.
  bool have_all_finished() {
    const auto marker = [this](int rank) { return fmt::format("{}-{}-finished", prefix_, rank); };
    if (!std::filesystem::exists(marker(rank_))) publish_file(marker(rank_), {}, {});
    for (int rank = 0; rank < size_; ++rank) {
      if (!std::filesystem::exists(marker(rank))) return false;
    }
    return true;
  }

  void deliver() {
    for (auto next = expected_.begin(); next != expected_.end();) {
      const auto& [file, op] = *next;
      const auto size = read_published_file(file, std::as_writable_bytes(op.scalars), op.payload);
      if (size) {
        std::filesystem::remove(file);
        report_sent();
        observer_->on_received(op.peer, op.tag, {0, *size, *size});
      }
      next = size ? expected_.erase(next) : std::next(next);
    }
    report_sent();
  }

 private:
  void report_sent() {
    for (; !sent_.empty(); sent_.pop_front()) {
      const SendOp& op = sent_.front();
      observer_->on_sent(op.peer, op.tag, op.first, op.last);
    }
  }

  std::string next_file(int from, int to, const Tag& tag) {
    const std::string stream = fmt::format("{}-{}-{}-{}", from, to, static_cast<int>(tag.channel), tag.phase);
    return fmt::format("{}-{}-{}", prefix_, stream, ++messages_[stream]);
  }

  const DecisionLog& log_;
  const std::string prefix_;
  const int rank_, size_;
  const Member member_ = {};
  TransportObserver* observer_ = nullptr;
  std::map<std::string, long> messages_;  // so far, by stream
  std::list<std::pair<std::string, ReceiveOp>> expected_;
  std::deque<SendOp> sent_;  // but not reported yet
};

// The words of an entry of log_members().
struct LoggedMembers {
  explicit LoggedMembers(const DecisionLog::Entry& entry) {
    const auto integer = [&](std::size_t index) {
      return static_cast<int>(std::lround(entry.number(index)));
    };
    id = std::llround(entry.number(0));
    generation = integer(1);
    rank = integer(2);
    coordinator = integer(3);
    is_joining = integer(4) != 0;
    for (std::size_t k = 5; k + 2 < entry.words.size(); k += 3) {
      members.push_back(integer(k + 1));
      names[members.back()] = entry.words[k];
      if (integer(k + 2) != 0) joined.push_back(members.back());
    }
    if (std::min(rank, coordinator) < 0 || std::max(rank, coordinator) >= std::ssize(members))
      fail<ErrorKind::io>("a decision log has an invalid list of members");
  }

  long long id;
  int generation, rank, coordinator;
  bool is_joining;
  std::vector<int> members, joined;
  std::map<int, std::string> names;
};

class ReplayBackend final : public ProcessBackend {
 public:
  explicit ReplayBackend(const std::filesystem::path& file)
      : ProcessBackend({file, DecisionLog::Mode::replay}), current_(decisions().take("members")) {}

  int nodes() const override { return static_cast<int>(current_.members.size()); }
  int first_rank() const override { return current_.rank; }
  int coordinator_rank() const override { return current_.coordinator; }
  long generation() const override { return current_.generation; }
  std::vector<int> members() const override { return current_.members; }
  std::vector<int> joined_members() const override { return current_.joined; }
  std::string member_name(int member) const override { return "site " + current_.names.at(member); }
  bool is_joining() const override { return current_.is_joining; }
  bool connects_sites() const override { return true; }
  void set_elastic(bool enabled) override { is_elastic_ = enabled; }
  void interrupt(const std::string& reason) override { interruption_ = reason; }
  void restart_generation(const std::string& /*reason*/) override {
    for (;;) await_membership_change(1);
  }
  void defer_joins(bool /*defers*/) override { await_membership_change(0); }

  void await_membership_change(double seconds) override {
    // A killed site may have passed a short wait, but only a change ends a series of long ones.
    constexpr double long_wait_s = 1;
    if (seconds >= long_wait_s && !decisions().peek()) decisions().fail_at_end();
    decisions().begin_wait();
    decisions().end_wait();
  }

  Engine& open_engine() override {
    ++engines_;
    transport_.emplace(decisions(), fmt::format("{}-{}", current_.id, engines_), first_rank(), nodes());
    if (!decisions().peek()) decisions().fail_at_end();
    decisions().begin_wait();
    decisions().take("open");
    return engine_.emplace(
        *transport_, RankContext{first_rank(), nodes(), replay_timeout_s, std::chrono::steady_clock::now(),
                                 is_elastic_, [this] { poll_or_fail(); }, &decisions()});
  }

  void close_engine() override {
    decisions().begin_wait();
    serve_others();
    decisions().take("close");
    engine_.reset();
  }

 private:
  void poll_or_fail() {
    poll();
    if (!interruption_.empty()) fail<ErrorKind::peer_lost>("{}", interruption_);
  }

  // In the logged run, another rank may have completed an all-reduce in which this one was interrupted.
  void serve_others() {
    constexpr int intervals_per_poll = 100;
    interruption_.clear();
    for (long k = 1; transport_ && !transport_->have_all_finished() && engine_ && interruption_.empty();
         ++k) {
      transport_->deliver();
      std::this_thread::sleep_for(file_poll_interval);
      if (k % intervals_per_poll == 0) poll();
    }
  }

  void fail_engine(std::unique_ptr<NodeState> /*program*/, const std::exception& /*error*/) override {
    const auto& next = decisions().peek();
    if (!next || next->topic == "failure") serve_others();
    engine_.reset();
  }

  std::string change_membership(std::unique_ptr<NodeState> program) override {
    serve_others();
    if (program) program->save_for_resync();
    program = nullptr;
    engine_.reset();
    current_ = LoggedMembers(decisions().take("members"));
    engines_ = 0;
    return "the members have changed here in the logged run";
  }

  LoggedMembers current_;
  int engines_ = 0;  // of this generation
  bool is_elastic_ = false;
  std::string interruption_;
  std::optional<FileTransport> transport_;
  std::optional<ProcessEngine> engine_;
};

}  // namespace

std::unique_ptr<Backend> make_replay_backend(const std::filesystem::path& log) {
  return std::make_unique<ReplayBackend>(log);
}

void log_members(ProcessBackend& backend, std::uint32_t id) {
  std::string words = fmt::format("{} {} {} {} {:d}", id, backend.generation(), backend.first_rank(),
                                  backend.coordinator_rank(), backend.is_joining());
  const std::vector<int> joined = backend.joined_members();
  for (const int member : backend.members()) {
    const std::string name = backend.member_name(member);
    words += fmt::format(" {} {} {}", name.substr(name.rfind(' ') + 1), member,
                         std::ranges::count(joined, member));
  }
  backend.decisions().write("members", words);
}

void publish_file(const std::filesystem::path& file, std::span<const std::byte> head,
                  std::span<const std::byte> body) {
  const std::string partial = fmt::format("{}.{}", file.string(), random_hex(sizeof(std::uint64_t)));
  std::ofstream out(partial, std::ios::binary);
  for (const auto bytes : {head, body})
    out.write(reinterpret_cast<const char*>(bytes.data()), std::ssize(bytes));
  out.close();
  if (!out) fail<ErrorKind::io>("cannot write {}", partial);
  std::filesystem::rename(partial, file);
}

std::optional<std::size_t> read_published_file(const std::filesystem::path& file, std::span<std::byte> head,
                                               std::span<std::byte> body) {
  std::ifstream in(file, std::ios::binary);
  if (!in) return std::nullopt;
  const std::size_t size = std::filesystem::file_size(file);
  if (size < head.size() || size > head.size() + body.size())
    fail<ErrorKind::io>("{} has an unexpected size; replay all sites with the logged settings",
                        file.string());
  body = body.first(size - head.size());
  for (const auto bytes : {head, body}) in.read(reinterpret_cast<char*>(bytes.data()), std::ssize(bytes));
  if (!in) fail<ErrorKind::io>("cannot read {}", file.string());
  return body.size();
}

}  // namespace tacit
