#include <condition_variable>
#include <deque>
#include <mutex>

#include "backends/tcp/control.h"
#include "backends/tcp/sites.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

// A message travels in fragments, which show that a slow connection is alive. An empty one ends the message.
class SiteConnection final : public PeerConnection {
 public:
  SiteConnection(EventLoop& loop, std::unique_ptr<Stream> stream, double heartbeat_timeout_s)
      : loop_(loop), tick_s_(heartbeat_timeout_s / max_silent_ticks) {
    loop_.run([&] {
      const auto on_message = [this](MessageType type, std::string_view text) { read(type, text); };
      stream->begin_payload();
      channel_.emplace(
          std::move(stream),
          ControlChannel::Callbacks{on_message, [this](const auto&) { close(); }, [this] { write(); }});
      tick();
    });
  }
  ~SiteConnection() override {
    loop_.run([this] { timer_ = nullptr, channel_.reset(); });
  }

  void send(std::vector<std::byte> message) override {
    loop_.post([this, message = std::move(message)]() mutable {
      outbox_.push_back(std::move(message));
      write();
    });
  }
  std::optional<std::vector<std::byte>> receive(double timeout_s) override {
    std::unique_lock lock(mutex_);
    changed_.wait_for(lock, to_duration(timeout_s), [this] { return !inbox_.empty() || is_closed_; });
    if (inbox_.empty()) return std::nullopt;
    std::vector<std::byte> message = std::move(inbox_.front());
    inbox_.pop_front();
    return message;
  }
  bool is_open() const override {
    const std::lock_guard lock(mutex_);
    return !inbox_.empty() || !is_closed_;
  }

 private:
  static constexpr int max_silent_ticks = 8;

  void write() {
    constexpr std::size_t max_unsent_bytes = 1 << 18;
    while (!outbox_.empty() && channel_->unsent_bytes() < max_unsent_bytes) {
      const std::string_view message(reinterpret_cast<const char*>(outbox_.front().data()),
                                     outbox_.front().size());
      const std::string_view fragment = message.substr(written_, max_message_bytes(MessageType::fragment));
      channel_->send(MessageType::fragment, fragment);
      written_ = fragment.empty() ? 0 : written_ + fragment.size();
      if (fragment.empty()) outbox_.pop_front();
    }
  }
  void read(MessageType type, std::string_view text) {
    silent_ticks_ = 0;
    if (type != MessageType::fragment) return;
    const auto bytes = std::as_bytes(std::span(text));
    if (!bytes.empty()) return void(partial_.insert(partial_.end(), bytes.begin(), bytes.end()));
    const std::lock_guard lock(mutex_);
    inbox_.push_back(std::exchange(partial_, {}));
    changed_.notify_one();
  }
  void tick() {
    if (silent_ticks_++ > max_silent_ticks) return close();
    channel_->send(MessageType::heartbeat, "");
    timer_ = loop_.after(tick_s_, [this] { tick(); });
  }
  void close() {
    const std::lock_guard lock(mutex_);
    is_closed_ = true;
    changed_.notify_one();
  }

  EventLoop& loop_;
  const double tick_s_;
  // Accessed on the event loop thread.
  std::optional<ControlChannel> channel_;
  std::deque<std::vector<std::byte>> outbox_;
  std::size_t written_ = 0;  // of the first message
  std::vector<std::byte> partial_;
  int silent_ticks_ = 0;
  Timer timer_;

  mutable std::mutex mutex_;  // guards the members below
  std::condition_variable changed_;
  std::deque<std::vector<std::byte>> inbox_;
  bool is_closed_ = false;
};

}  // namespace

std::unique_ptr<PeerConnection> make_site_connection(EventLoop& loop, std::unique_ptr<Stream> stream,
                                                     double heartbeat_timeout_s) {
  return std::make_unique<SiteConnection>(loop, std::move(stream), heartbeat_timeout_s);
}

}  // namespace tacit::tcp
