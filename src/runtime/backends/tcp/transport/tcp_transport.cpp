#include "backends/tcp/transport/tcp_transport.h"

#include <fmt/format.h>

#include <cassert>
#include <utility>

#include "backends/tcp/transport/frame.h"
#include "base/error.h"
#include "base/scope_exit.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr std::size_t max_burst_bytes = 1 << 20;  // bytes per turn before yielding to other connections
constexpr auto bye_timeout = std::chrono::seconds(1);

}  // namespace

void CompletionQueue::attach(Lock& lock, TransportObserver* observer) {
  wait_until(lock, [&] { return !dispatching_; });
  observer_ = observer;
  queued_.clear();
}

bool CompletionQueue::dispatch(Lock& lock) {
  if (dispatching_ || queued_.empty()) return false;
  dispatching_ = true;
  const ScopeExit finish([&] { end_dispatch(lock); });
  while (!queued_.empty()) {
    batch_.clear();
    std::swap(queued_, batch_);
    lock.unlock();
    const ScopeExit relock([&] { lock.lock(); });
    for (const auto& [is_receive, peer, tag, first, last, total] : batch_) {
      if (observer_ == nullptr) break;
      is_receive ? observer_->on_received(peer, tag, {first, last, total})
                 : observer_->on_sent(peer, tag, first, last);
    }
  }
  return true;
}

void CompletionQueue::end_dispatch(Lock& lock) {
  dispatching_ = false;
  const bool completed = std::ranges::any_of(waiters_, [](const auto* entry) { return *entry == 0; });
  if (!completed && watchers_ == 0) return;
  lock.unlock();  // otherwise the woken thread would block on the mutex
  wake();
  lock.lock();
}

void CompletionQueue::sleep(Lock& lock, const std::atomic<int>& pending,
                            std::chrono::steady_clock::time_point deadline) {
  waiters_.push_back(&pending);
  changed_.wait_until(lock, deadline);
  waiters_.erase(std::ranges::find(waiters_, &pending));
}

void CompletionQueue::wait_until(Lock& lock, const std::function<bool()>& predicate,
                                 std::chrono::seconds timeout) {
  ++watchers_;
  changed_.wait_for(lock, timeout, predicate);
  --watchers_;
}

// One stream to a peer, with its read and write state.
class TcpTransport::Connection final : private FrameSink {
 public:
  Connection(TcpTransport& transport, int peer, ReceiveQueue& receive_queue)
      : send_queue(transport.options_.chunk_size, transport.options_.epoch),
        transport_(transport),
        peer_(peer),
        receive_queue_(receive_queue) {}

  // Call this and the following functions on the event loop thread, without the mutex.
  void open(std::unique_ptr<Stream> stream);
  [[nodiscard]] bool is_open() const { return stream_ != nullptr; }
  [[nodiscard]] int peer() const { return peer_; }
  // Returns the number of consecutive checks in which outstanding data went unacknowledged. Call every
  // `interval_s` seconds.
  int update_stalled_checks(double interval_s);
  [[nodiscard]] bool all_acknowledged() const { return !is_open() || stream_->all_acknowledged(); }
  // Continues the work that other threads have left to the loop thread.
  void service();
  // Stops accessing borrowed memory. The stream stays open.
  void stop();

  // Call this and the following functions from any thread, with the mutex held.
  [[nodiscard]] bool is_idle() const { return writing_ == Writing::idle && send_queue.empty(); }
  // Writes newly posted data: directly if it is small and the stream is idle, and otherwise on the loop
  // thread.
  void write(Lock& lock);
  // Delays newly posted data until the next write(), unless the stream is busy anyway. Call before posting.
  void hold() {
    if (is_idle()) writing_ = Writing::held;
  }
  [[nodiscard]] bool is_held() const { return writing_ == Writing::held; }
  // Signals a newly posted receive, for which a frame may be parked.
  void on_receive_posted(const Tag& tag);
  // Processes a parked frame whose receive has been posted. Returns false if there is none.
  bool resume(Lock& lock);

  SendQueue send_queue;

 private:
  // in_progress: the loop thread is reading. parked: a frame is waiting for its receive. ready: the receive
  // has been posted. parsing: a thread is processing the buffered bytes. closed: no more frames are
  // processed.
  enum class Reading : unsigned char { idle, in_progress, parked, ready, parsing, closed };
  // direct: a thread is in a nonblocking write. stalled: the rest must wait until the stream is writable.
  // held: see hold().
  enum class Writing : unsigned char { idle, held, direct, stalled, in_progress };

  std::optional<Destination> match(const Frame& frame) override;
  void complete(const Frame& frame) override;
  void start_read();
  void on_read(std::size_t bytes);
  void parse(Lock& lock);
  void flush();
  void write_batch(Lock& lock);
  void write_rest();
  void on_batch_written();
  void on_error(const std::error_code& error);

  TcpTransport& transport_;
  const int peer_;
  ReceiveQueue& receive_queue_;
  std::unique_ptr<Stream> stream_;
  bool stopped_ = false, peer_closed_ = false;  // stopped locally; closed by the peer
  int stalled_checks_ = 0;
  FrameReader reader_;
  std::span<std::byte> read_buffer_;  // destination of the current read
  Reading reading_ = Reading::idle;
  Writing writing_ = Writing::idle;
};

struct TcpTransport::Peer {
  explicit Peer(std::size_t chunk_size) : receive_queue(chunk_size) {}

  ReceiveQueue receive_queue;
  std::vector<std::unique_ptr<Connection>> connections;
};

void TcpTransport::Connection::open(std::unique_ptr<Stream> stream) {
  {
    const MutexLock lock(transport_.mutex_);
    stream_ = std::move(stream);
  }
  service();
}

int TcpTransport::Connection::update_stalled_checks(double interval_s) {
  const bool is_stalled = is_open() && stream_->unacknowledged_s() >= interval_s;
  return stalled_checks_ = is_stalled ? stalled_checks_ + 1 : 0;
}

void TcpTransport::Connection::service() {
  {
    MutexLock lock(transport_.mutex_);
    if (!stream_ || stopped_) return;
    resume(lock);
  }
  start_read();
  flush();
}

void TcpTransport::Connection::stop() {
  MutexLock lock(transport_.mutex_);
  stopped_ = true;
  if (!stream_) return;
  stream_->stop();
  transport_.completions_.wait_until(
      lock, [&] { return reading_ != Reading::parsing && writing_ != Writing::direct; });
}

std::optional<Destination> TcpTransport::Connection::match(const Frame& frame) {
  if (const std::uint32_t epoch = transport_.options_.epoch; frame.epoch != epoch)
    fail("{} from epoch {}, but the current epoch is {}", describe(frame.tag()), frame.epoch, epoch);
  const MutexLock lock(transport_.mutex_);
  return receive_queue_.match(frame);
}

void TcpTransport::Connection::complete(const Frame& frame) {
  const MutexLock lock(transport_.mutex_);
  receive_queue_.complete(frame);
  transport_.completions_.add(
      {true, peer_, frame.tag(), frame.offset, frame.offset + frame.length, frame.total});
}

void TcpTransport::Connection::start_read() {
  {
    const MutexLock lock(transport_.mutex_);
    if (reading_ != Reading::idle || stopped_ || peer_closed_) return;
    reading_ = Reading::in_progress;
  }
  read_buffer_ = reader_.next();
  stream_->read_some(read_buffer_, [this](const std::error_code& error, std::size_t bytes) {
    error ? on_error(error) : on_read(bytes);
  });
}

// A read that fills its buffer suggests that more data is available.
void TcpTransport::Connection::on_read(std::size_t bytes) {
  for (std::size_t total = bytes; bytes > 0; total += bytes) {
    reader_.filled(bytes);
    {
      MutexLock lock(transport_.mutex_);
      parse(lock);
      if (reading_ != Reading::idle || stopped_) return;
    }
    if (bytes < read_buffer_.size() || total >= max_burst_bytes) break;
    read_buffer_ = reader_.next();
    bytes = stream_->read_now(read_buffer_);
  }
  start_read();
}

// A frame without a posted receive blocks its stream, and only the bytes read with it are buffered. This
// cannot deadlock as long as all ranks open rounds in the same order and each round posts its receives when
// it opens or once its preceding sends complete: the rank furthest behind then has a receive for everything
// ahead of the data that it awaits.
void TcpTransport::Connection::parse(Lock& lock) {
  ReaderNeeds needs = ReaderNeeds::nothing;
  reading_ = Reading::parsing;
  do {
    lock.unlock();
    try {
      needs = reader_.advance(*this);
    } catch (const RuntimeError& error) {
      needs = ReaderNeeds::nothing;
      transport_.report_failure(peer_, fmt::format("it sent {}", error.what()));
    }
    lock.lock();
    try {
      transport_.completions_.dispatch(lock);
    } catch (...) {
      reading_ = Reading::closed;
      throw;
    }
  } while (needs == ReaderNeeds::receive && receive_queue_.expects(reader_.frame().tag()));
  reading_ = needs == ReaderNeeds::bytes     ? Reading::idle
             : needs == ReaderNeeds::receive ? Reading::parked
                                             : Reading::closed;
}

void TcpTransport::Connection::on_receive_posted(const Tag& tag) {
  if (reading_ != Reading::parked || !(reader_.frame().tag() == tag)) return;
  reading_ = Reading::ready;
  transport_.schedule(*this);
}

bool TcpTransport::Connection::resume(Lock& lock) {
  if (reading_ != Reading::ready || stopped_) return false;
  parse(lock);
  if (reading_ == Reading::idle) transport_.schedule(*this);
  transport_.completions_.notify();
  return true;
}

void TcpTransport::Connection::write(Lock& lock) {
  if (is_held()) writing_ = Writing::idle;
  if (!stream_ || stopped_ || writing_ != Writing::idle) return;  // the data is picked up later
  if (send_queue.is_small()) write_batch(lock);
  if (!is_idle() || transport_.completions_.needs_dispatch()) transport_.schedule(*this);
}

// Writes as much of the next batch as possible without blocking.
void TcpTransport::Connection::write_batch(Lock& lock) {
  send_queue.next_batch();
  writing_ = Writing::direct;
  lock.unlock();
  send_queue.finalize_batch();
  send_queue.consume(stream_->write_now(send_queue.unwritten()));
  lock.lock();
  if (send_queue.unwritten().empty()) {
    on_batch_written();
  } else {
    writing_ = Writing::stalled;
  }
  transport_.completions_.notify();
}

void TcpTransport::Connection::flush() {
  MutexLock lock(transport_.mutex_);
  for (std::size_t total = 0; total < max_burst_bytes && writing_ == Writing::idle;
       total += send_queue.bytes()) {
    if (stopped_ || send_queue.empty()) return;
    write_batch(lock);
    transport_.completions_.dispatch(lock);
  }
  if (stopped_ || is_held() || writing_ == Writing::direct || writing_ == Writing::in_progress) return;
  if (writing_ == Writing::idle) return transport_.schedule(*this);
  writing_ = Writing::in_progress;
  lock.unlock();
  write_rest();
}

void TcpTransport::Connection::write_rest() {
  stream_->write_some(send_queue.unwritten(), [this](const std::error_code& error, std::size_t bytes) {
    if (error) return on_error(error);
    send_queue.consume(bytes);
    if (!send_queue.unwritten().empty()) return write_rest();
    {
      MutexLock lock(transport_.mutex_);
      on_batch_written();
      transport_.completions_.dispatch(lock);
    }
    flush();
  });
}

// Requires the mutex.
void TcpTransport::Connection::on_batch_written() {
  for (const Frame& frame : send_queue.frames()) {
    if (frame.kind != FrameKind::chunk) continue;
    transport_.completions_.add(
        {false, peer_, frame.tag(), frame.offset, frame.offset + frame.length, frame.total});
  }
  writing_ = Writing::idle;
  transport_.completions_.notify();
}

// Both the read and the write may fail, but only the first is reported.
void TcpTransport::Connection::on_error(const std::error_code& error) {
  MutexLock lock(transport_.mutex_);
  const bool known = std::exchange(peer_closed_, true) || transport_.closing_ || reading_ == Reading::closed;
  const std::string pending =
      receive_queue_.describe_pending(reading_ == Reading::parsing ? 0 : reader_.partial_bytes());
  lock.unlock();
  if (known) return;
  transport_.report_failure(peer_, fmt::format("its connection was lost ({}): {}", error.message(), pending));
}

TcpTransport::TcpTransport(EventLoop& loop, Membership& members, ConnectionProvider& provider,
                           const TransportOptions& options)
    : loop_(loop),
      members_(members),
      provider_(provider),
      options_(options),
      wakeup_(std::make_unique<Wakeup>(loop, [this] { service(); })) {
  assert(options.chunk_size > 0 && options.chunk_size % 64 == 0 && options.streams > 0);
}

TcpTransport::~TcpTransport() {
  loop_.run([this] {
    wakeup_.reset();
    std::map<int, std::unique_ptr<Peer>> closing;  // destroyed after the lock has been released
    const MutexLock lock(mutex_);
    std::swap(peers_, closing);
  });
}

TcpTransport::Peer& TcpTransport::peer(int rank) {
  auto& peer = peers_[rank];
  if (peer) return *peer;
  assert(rank >= 0 && rank < std::ssize(options_.members) && rank != options_.rank);
  peer = std::make_unique<Peer>(options_.chunk_size);
  for (int k = 0; k < options_.streams; ++k) {
    peer->connections.push_back(std::make_unique<Connection>(*this, rank, peer->receive_queue));
    connections_.push_back(peer->connections.back().get());
  }
  if (rank < options_.rank) {
    to_dial_.push_back(rank);
    wakeup_->notify();
  }
  return *peer;
}

// Schedules the connection for service on the loop thread.
void TcpTransport::schedule(Connection& connection) {
  if (std::ranges::find(scheduled_, &connection) == scheduled_.end()) scheduled_.push_back(&connection);
  wakeup_->notify();
}

void TcpTransport::service() {
  std::vector<int> to_dial;
  {
    MutexLock lock(mutex_);
    completions_.dispatch(lock);
    std::swap(scheduled_, servicing_);
    std::swap(to_dial_, to_dial);
  }
  for (Connection* connection : servicing_) connection->service();
  servicing_.clear();
  for (const int rank : to_dial) {
    for (int index = 0; index < options_.streams; ++index) provider_.dial(global_rank(rank), index);
  }
}

void TcpTransport::adopt(int global, int index, std::unique_ptr<Stream> stream) {
  const auto rank = static_cast<int>(std::ranges::find(options_.members, global) - options_.members.begin());
  Connection* connection = nullptr;
  if (index >= 0 && index < options_.streams) {
    const MutexLock lock(mutex_);
    connection = peer(rank).connections[static_cast<std::size_t>(index)].get();
  }
  if (connection == nullptr || connection->is_open()) {
    return report_failure(
        rank, fmt::format("it opened stream {}, which is a duplicate or exceeds the stream count of {}",
                          index, options_.streams));
  }
  connection->open(std::move(stream));
}

// Call without the mutex. `message` follows the peer's name in the error.
void TcpTransport::report_failure(int peer, const std::string& message) {
  provider_.fail(global_rank(peer), message);
  wake();
}

bool TcpTransport::membership_changed() const {
  return members_.has_pending_change();
}

void TcpTransport::wake() {
  const MutexLock lock(mutex_);
  failed_ = true;
  completions_.wake();
}

void TcpTransport::close() {
  MutexLock lock(mutex_);
  if (std::exchange(closing_, true) || stopped_) return;
  const std::vector<Connection*> all = connections_;  // copied, since it may grow while the mutex is released
  for (Connection* connection : all) {
    if (!connection->is_open()) continue;
    connection->send_queue.queue_bye();
    connection->write(lock);
  }
  const auto is_flushed = [](const Connection* entry) { return !entry->is_open() || entry->is_idle(); };
  completions_.wait_until(
      lock, [&]() TACIT_REQUIRES(mutex_) { return std::ranges::all_of(connections_, is_flushed); },
      bye_timeout);
}

void TcpTransport::forget_received_tags() {
  const MutexLock lock(mutex_);
  for (const auto& [rank, from] : peers_) from->receive_queue.forget_received_tags();
}

bool TcpTransport::all_acknowledged() {
  const MutexLock lock(mutex_);
  return std::ranges::all_of(connections_, &Connection::all_acknowledged);
}

void TcpTransport::check_links(double interval_s) {
  int lost = -1;
  {
    const MutexLock lock(mutex_);
    if (closing_ || stopped_) return;
    for (Connection* connection : connections_) {
      if (connection->update_stalled_checks(interval_s) > max_stalled_checks) lost = connection->peer();
    }
  }
  if (lost < 0) return;
  report_failure(
      lost,
      fmt::format(
          "it is alive but has acknowledged no data for {:.3g} s: the link between the two ranks is down",
          max_stalled_checks * interval_s));
}

void TcpTransport::attach(TransportObserver* observer) {
  MutexLock lock(mutex_);
  const bool busy =
      !std::ranges::all_of(connections_, &Connection::is_idle) ||
      std::ranges::any_of(peers_, [](const auto& entry) { return !entry.second->receive_queue.empty(); });
  if (observer == nullptr && busy) {
    stopped_ = true;
    const std::vector<Connection*> connections = connections_;
    lock.unlock();
    loop_.run([&] {
      for (Connection* connection : connections) connection->stop();
    });
    lock.lock();
  }
  completions_.attach(lock, observer);
}

void TcpTransport::send(const SendOp& op) {
  const std::size_t chunk_bytes = options_.chunk_size, streams = static_cast<std::size_t>(options_.streams);
  assert(op.first % chunk_bytes == 0 && op.last <= op.payload.size());
  MutexLock lock(mutex_);
  if (stopped_) return;
  Peer& to = peer(op.peer);
  const bool may_hold = is_coalescing_ && op.payload.empty() && !op.scalars.empty();
  const std::size_t first = op.first / chunk_bytes;
  for (std::size_t k = 0; k < streams; ++k) {
    const std::size_t at = (first + (k + streams - first % streams) % streams) * chunk_bytes;
    if (at >= op.last && at != op.first) continue;
    Connection& connection = *to.connections[k];
    if (may_hold) connection.hold();
    connection.send_queue.post(op, at, streams * chunk_bytes);
    if (!may_hold || !connection.is_held()) connection.write(lock);
  }
}

void TcpTransport::set_coalescing(bool enabled) {
  MutexLock lock(mutex_);
  if (!enabled) return end_coalescing(lock);
  is_coalescing_ = true;
}

void TcpTransport::end_coalescing(Lock& lock) {
  if (!is_coalescing_) return;
  is_coalescing_ = false;
  // A write releases the mutex, so peers may be added, which leaves the map's iterators valid.
  for (const auto& [rank, to] : peers_) {
    Connection& connection = *to->connections.front();
    if (connection.is_held()) connection.write(lock);
  }
}

void TcpTransport::receive(const ReceiveOp& op) {
  const MutexLock lock(mutex_);
  if (stopped_) return;
  Peer& from = peer(op.peer);
  from.receive_queue.expect(op);
  for (auto& connection : from.connections) connection->on_receive_posted(op.tag);
}

void TcpTransport::throw_if_failed(Lock& lock) {
  lock.unlock();
  const auto message = members_.failure();
  lock.lock();
  if (!message && !members_.has_pending_change()) return;  // wake() will be called again
  failed_ = true;
  if (!message) throw MembershipChanged();
  throw_failure(*message, members_.failure_kind());
}

bool TcpTransport::wait(const std::atomic<int>& pending, double seconds) {
  const auto deadline = std::chrono::steady_clock::now() + to_duration(seconds);
  MutexLock lock(mutex_);
  end_coalescing(lock);
  for (;;) {
    if (pending == 0) return true;
    if (std::exchange(failed_, false)) {
      throw_if_failed(lock);
      continue;
    }
    if (std::ranges::any_of(scheduled_, [&](Connection* connection) { return connection->resume(lock); }))
      continue;
    if (completions_.dispatch(lock)) continue;
    if (std::chrono::steady_clock::now() >= deadline) return false;
    completions_.sleep(lock, pending, deadline);
  }
}

}  // namespace tacit::tcp
