#include "world/tcp/control.h"

#include <algorithm>
#include <future>
#include <utility>

#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr double for_ever_s = 1e8, goodbye_s = 1;
constexpr std::size_t longest_complaint = 16 << 10, most_turned_away = 16;

}  // namespace

ControlChannel::ControlChannel(std::unique_ptr<Stream> stream, Callbacks callbacks)
    : stream_(std::move(stream)), callbacks_(std::move(callbacks)) {
  listen();
}

void ControlChannel::listen() {
  read_whole(*stream_, header_, [this](const std::error_code& error) {
    if (error) return end(error.message());
    MessageHeader header{};
    try {
      header = read_message_header(header_);
    } catch (const Error& refused) {
      return end(refused.what());
    }
    text_.resize(header.length);
    if (text_.empty()) return take(header);
    read_whole(*stream_, std::as_writable_bytes(std::span(text_)),
               [this, header](const std::error_code& cut) { cut ? end(cut.message()) : take(header); });
  });
}

void ControlChannel::take(const MessageHeader& header) {
  if (!open_) return;
  if (checksum(header_, text_) != header.checksum) return end("received a corrupted control message");
  try {
    callbacks_.heard(header.type, text_);
  } catch (const Error& refused) {
    return end(refused.what());
  }
  if (open_) listen();
}

void ControlChannel::say(MessageType type, std::string_view text) {
  if (!open_ || mute_) return;
  waiting_ += message(type, text);
  if (leaving_.empty()) write();
}

void ControlChannel::write() {
  leaving_.swap(waiting_);
  write_whole(*stream_, std::as_bytes(std::span(leaving_)), [this](const std::error_code& error) {
    leaving_.clear();
    // The read side reports the error, after delivering any messages that the peer has already sent.
    if (error) {
      mute_ = true;
      waiting_.clear();
    }
    waiting_.empty() ? callbacks_.said() : write();
  });
}

void ControlChannel::end(const std::string& why) {
  if (std::exchange(open_, false)) callbacks_.ended(why);
}

Control::Control(Scheduler& loop, Membership& members, const Patience& patience)
    : loop_(loop),
      members_(members),
      patience_(patience),
      tick_s_(std::clamp(patience.silence_s / 8, 0.01, 0.25)) {
  keep_ticking();
}

void Control::keep_ticking() {
  ticking_ = loop_.after(tick_s_, [this] {
    keep_ticking();
    tick();
  });
}

// Needs no timeout: the round completes, the job fails, or the coordinator's heartbeat times out.
std::string Control::gather(Cause cause, const std::string& text, const Answer& answer) {
  say(cause, text, answer);
  return *hear(for_ever_s);
}

void Control::say(Cause cause, const std::string& text, const Answer& answer) {
  if (const auto failure = members_.failure()) throw_failed(*failure, members_.failure_kind());
  const Part part{++round_, cause, text};
  (void)message(MessageType::part, pack(part));  // apply the size limit on the coordinator too
  loop_.post([this, part, answer] { contribute(part, answer); });
}

std::optional<std::string> Control::hear(double seconds) {
  if (!members_.wait([&] { return heard_round_ == round_; }, seconds)) return std::nullopt;
  std::string whole;
  members_.change([&] { whole = std::move(heard_); });
  return whole;
}

void Control::hand_out(const Part& whole) {
  if (whole.cause == Cause::begin) members_.begin(whole.round);
  if (whole.cause == Cause::finish) may_change_ = false;  // a rank that exits now has finished its work
  members_.change([&] {
    heard_round_ = whole.round;
    heard_ = whole.text;
  });
}

void Control::fail(int culprit, const std::string& what, std::uint32_t play, ErrorKind kind) {
  const Complaint told{culprit, what.substr(0, longest_complaint), false, play, kind};
  loop_.post([this, told] { report(told); });
}

void Control::say_goodbye(std::function<void()> parted) {
  loop_.post([this, parted = std::move(parted)] {
    parted_ = parted;
    say_goodbye();
    tell_if_alone();
  });
}

void Control::leave() {
  const auto parted = std::make_shared<std::promise<void>>();
  say_goodbye([parted] { parted->set_value(); });
  // Earlier messages may be queued behind seconds of other traffic, and closing now would discard them.
  const double longest_s = members_.failure() ? goodbye_s : std::max(goodbye_s, patience_.silence_s);
  parted->get_future().wait_for(duration_of(longest_s));
}

void Control::turn_away(AuthenticatedPeer peer, const std::string& why, int centre) {
  std::erase_if(turned_away_, [](const auto& one) { return !one->open(); });
  if (turned_away_.size() >=
      std::max<std::size_t>(most_turned_away, static_cast<std::size_t>(members_.size())))
    return;
  const auto deaf = [](MessageType, std::string_view) {};
  const ControlChannel::Callbacks callbacks{deaf, [this](const auto&) { tell_if_alone(); }};
  auto& channel =
      turned_away_.emplace_back(std::make_unique<ControlChannel>(std::move(peer.stream), callbacks));
  if (!why.empty()) channel->say(MessageType::failed, pack(Complaint{.what = why, .kind = ErrorKind::invalid_argument}));
  channel->say(MessageType::bye, centre < 0 ? "" : pack(centre));
}

void Control::tell_if_alone() {
  if (parted_ && alone()) std::exchange(parted_, nullptr)();
}

std::string Control::beat() {
  Status status = members_.mine();
  status.beat = ++beats_;
  return pack(status);
}

void Control::must_exist(int rank) const {
  if (rank < 0 || rank >= members_.size())
    tacit::fail("a control message refers to rank {}, but the job has {} ranks", rank, members_.size());
}

std::string Control::silence() const {
  return fmt::format("no heartbeat for {:.3g} s: the process is stopped, hung or unreachable",
                     patience_.silence_s);
}

std::string Control::death(int rank, const std::string& why) const {
  return fmt::format("{} has died or is unreachable: {}", members_.who(rank), why);
}

std::string Control::last(int rank) const {
  return ". Last known status:\n" + members_.last(rank) + elastic_hint();
}

std::string Control::elastic_hint() const {
  if (patience_.least > 0) return "";
  return "\nTo let the remaining ranks continue while at least N are left, set min_ranks=N (command line: --min-ranks N)";
}

namespace {

class Client final : public Control {
 public:
  Client(Scheduler& loop, Membership& members, const Patience& patience, Centre centre)
      : Control(loop, members, patience),
        centre_(centre.rank),
        joins_(centre.takes_in),
        centre_lost_(std::move(centre.lost)),
        centre_lives_(std::move(centre.lives)),
        channel_(std::make_unique<ControlChannel>(
            std::move(centre.stream),
            ControlChannel::Callbacks{[this](MessageType type, std::string_view text) { hear(type, text); },
                                      [this](const std::string& why) { lose(why); }})) {}

  void retire(int centre) override {
    Control::retire(centre);
    parted_ways_ = true;
    channel_.reset();
  }

 private:
  void contribute(const Part& part, const Answer& /*answer*/) override {
    if (parted_ways_) return outlives_centre() ? void() : left();  // the next coordinator resolves the round
    in_round_ = true;
    channel_->say(MessageType::beat, beat());
    channel_->say(MessageType::part, pack(part));
  }

  // The coordinator decides, since it receives all reports. Its own failure is detected by a timeout or a
  // closed connection.
  void report(const Complaint& complaint) override {
    if (channel_) channel_->say(MessageType::failed, pack(complaint));
  }

  void say_goodbye() override {
    if (!std::exchange(said_goodbye_, true) && channel_) channel_->say(MessageType::bye, "");
  }

  [[nodiscard]] bool alone() const override { return parted_ways_ || !channel_->open(); }

  void tick() override {
    if (parted_ways_ || !channel_->open() || said_goodbye_) return;
    if (channel_->unsaid() == 0) channel_->say(MessageType::beat, beat());
    if (++silent_ticks_ <= most_ticks()) return;
    report({centre_, silence(), true});
    parted_ways_ = true;  // do not wait for its goodbye
    miss_centre(members_.who(centre_) + ": " + silence());
  }

  // A rank that is still joining has not finished, even if it has seen the others finish.
  [[nodiscard]] bool outlives_centre() const { return goes_on() || (joins_ && members_.begun().number <= 1); }

  void miss_centre(const std::string& why, int next = -1) {
    if (!outlives_centre()) return members_.fail(why + last(centre_));
    loop_.post([lost = centre_lost_, why, next] { lost(why, next); });
  }

  void hear(MessageType type, std::string_view text) {
    if (parted_ways_) return;  // failover is in progress
    silent_ticks_ = 0;
    centre_lives_();
    switch (type) {
      case MessageType::beat: return members_.heard(centre_, unpack<Status>(text), 0);
      case MessageType::digest:
        for (const Heard& heard : unpack<std::vector<Heard>>(text)) {
          must_exist(heard.rank);
          if (heard.rank != members_.rank()) members_.heard(heard.rank, heard.status, heard.age_s);
        }
        return;
      case MessageType::whole: return end_round(unpack<Part>(text));
      case MessageType::members: {
        const auto next = unpack<Generation>(text);
        for (const int rank : next.members) must_exist(rank);
        for (const auto* some : {&next.all, &next.joined}) {
          for (const Introduction& one : *some) {
            must_exist(one.rank);
            if (one.rank != members_.rank()) members_.introduce(one);
          }
        }
        in_round_ = false;
        return members_.regroup(next);
      }
      case MessageType::failed: {
        const auto complaint = unpack<Complaint>(text);
        members_.fail(complaint.what, complaint.kind);
        return say_goodbye();
      }
      case MessageType::bye:
        parted_ways_ = true;
        if (outlives_centre() && !said_goodbye_) {
          const int next = text.empty() ? -1 : unpack<int>(text);
          if (next >= 0) must_exist(next);
          return miss_centre(members_.who(centre_) + " has left", next);
        }
        say_goodbye();
        if (in_round_) left();
        return tell_if_alone();
      case MessageType::part: break;
    }
    tacit::fail("the coordinator sent a message type reserved for other ranks");
  }

  // Record the members' addresses immediately, since the coordinator may fail before the node's thread wakes.
  void end_round(const Part& whole) {
    in_round_ = false;
    if (joins_ && whole.cause == Cause::meet && !std::exchange(welcomed_, true)) {
      const auto welcome = unpack<Welcome>(whole.text);
      for (const Introduction& one : welcome.all) must_exist(one.rank);
      members_.take(welcome);
    }
    hand_out(whole);
  }

  void left() { members_.fail(members_.who(centre_) + " has left the job; see its output for the reason"); }

  void lose(const std::string& why) {
    if (!parted_ways_ && !said_goodbye_) miss_centre(death(centre_, why));
    tell_if_alone();
  }

  bool welcomed_ = false, in_round_ = false, said_goodbye_ = false, parted_ways_ = false;
  int silent_ticks_ = 0;
  const int centre_;
  const bool joins_;
  const std::function<void(const std::string& why, int next)> centre_lost_;
  const std::function<void()> centre_lives_;
  std::unique_ptr<ControlChannel> channel_;  // null after retire()
};

}  // namespace

std::unique_ptr<Control> make_client(Scheduler& loop, Membership& members, const Patience& patience,
                                     Centre centre) {
  return std::make_unique<Client>(loop, members, patience, std::move(centre));
}

}  // namespace tacit::tcp
