#include "world/tcp/tcp_wire.h"

#include <fmt/format.h>

#include <algorithm>
#include <cassert>
#include <utility>

#include "base/error.h"
#include "base/system.h"
#include "world/tcp/frame.h"

namespace tacit::tcp {
namespace {

constexpr std::size_t in_a_row = std::size_t{1} << 20;  // bytes per turn before yielding to other connections
constexpr auto bye_time = std::chrono::seconds(1);

Settings with_members(Settings settings, const Membership& members) {
  if (!settings.members.empty()) return settings;
  settings.rank = members.rank();
  settings.members = members.generation().members;
  return settings;
}

}  // namespace

void Reports::attach(Lock& lock, Listener* listener) {
  until(lock, [&] { return !telling_; });
  listener_ = listener;
  waiting_.clear();
}

bool Reports::tell(Lock& lock) {
  if (telling_ || waiting_.empty()) return false;
  telling_ = true;
  while (!waiting_.empty()) {
    std::swap(waiting_, telling_now_);
    lock.unlock();
    try {
      tell_listener();
    } catch (...) {
      lock.lock();
      told(lock);
      throw;
    }
    lock.lock();
    telling_now_.clear();
  }
  told(lock);
  return true;
}

void Reports::tell_listener() const {
  if (listener_ == nullptr) return;
  for (const auto& [came, peer, tag, first, last, total] : telling_now_) {
    came ? listener_->came(peer, tag, {first, last, total}) : listener_->left(peer, tag, first, last);
  }
}

void Reports::told(Lock& lock) {
  telling_now_.clear();
  telling_ = false;
  const bool over = std::any_of(awaited_.begin(), awaited_.end(), [](const auto* one) { return *one == 0; });
  if (!over && watching_ == 0) return;
  lock.unlock();  // otherwise the woken thread would block on the mutex
  wake();
  lock.lock();
}

void Reports::sleep(Lock& lock, const std::atomic<int>& pending, std::chrono::steady_clock::time_point time) {
  awaited_.push_back(&pending);
  changed_.wait_until(lock, time);
  awaited_.erase(std::find(awaited_.begin(), awaited_.end(), &pending));
}

void Reports::until(Lock& lock, const std::function<bool()>& holds, std::chrono::seconds longest) {
  ++watching_;
  changed_.wait_for(lock, longest, holds);
  --watching_;
}

// One stream to a peer, with its read and write state.
class TcpWire::Connection final : private Receiver {
 public:
  Connection(TcpWire& wire, int peer, Inbox& inbox)
      : outbox(wire.settings_.piece, wire.settings_.epoch), wire_(wire), peer_(peer), inbox_(inbox) {}

  // Call this and the following functions on the event loop thread, without the mutex.
  void open(std::unique_ptr<Stream> stream);
  [[nodiscard]] bool open() const { return stream_ != nullptr; }
  [[nodiscard]] int peer() const { return peer_; }
  // Returns the number of consecutive checks in which outstanding data went unacknowledged. Call every
  // `interval_s` seconds.
  int silent_looks(double every_s);
  [[nodiscard]] bool has_arrived() const { return !open() || stream_->has_arrived(); }
  // Continues the work that other threads have left to the loop thread.
  void attend();
  // Stops accessing borrowed memory. The stream stays open.
  void stop();

  // Call this and the following functions from any thread, with the mutex held.
  [[nodiscard]] bool silent() const { return writing_ == Writing::idle && outbox.empty(); }
  // Writes newly posted data: directly if it is small and the stream is idle, and otherwise on the loop
  // thread.
  void write(Lock& lock);
  // Signals a newly posted receive, for which a frame may be parked.
  void expected(const Tag& tag);
  // Processes a parked frame whose receive has been posted. Returns false if there is none.
  bool resume(Lock& lock);

  Outbox outbox;

 private:
  // in_progress: the loop thread is reading. parked: a frame is waiting for its receive. ready: the receive
  // has been posted. parsing: a thread is processing the buffered bytes. closed: no more frames are
  // processed.
  enum class Reading : unsigned char { idle, under_way, parked, ready, taken_out, over };
  // direct: a thread is in a nonblocking write. stalled: the rest must wait until the stream is writable.
  enum class Writing : unsigned char { idle, here, stalled, under_way };

  std::optional<Landing> land(const Frame& frame) override;
  void landed(const Frame& frame) override;
  void read_on();
  void came(std::size_t bytes);
  void take_out(Lock& lock);
  void flush();
  void push(Lock& lock);
  void write_rest();
  void all_left();
  void lost(const std::error_code& error);

  TcpWire& wire_;
  const int peer_;
  Inbox& inbox_;
  std::unique_ptr<Stream> stream_;
  bool stopped_ = false, gone_ = false;  // stopped locally; closed by the peer
  int silent_looks_ = 0;
  FrameReader reader_;
  std::span<std::byte> place_;  // destination of the current read
  Reading reading_ = Reading::idle;
  Writing writing_ = Writing::idle;
};

struct TcpWire::Peer {
  explicit Peer(std::size_t piece) : inbox(piece) {}

  Inbox inbox;
  std::vector<std::unique_ptr<Connection>> connections;
};

void TcpWire::Connection::open(std::unique_ptr<Stream> stream) {
  {
    const Lock lock(wire_.mutex_);
    stream_ = std::move(stream);
  }
  attend();
}

int TcpWire::Connection::silent_looks(double every_s) {
  const bool silent = open() && stream_->unanswered_s() >= every_s;
  return silent_looks_ = silent ? silent_looks_ + 1 : 0;
}

void TcpWire::Connection::attend() {
  {
    Lock lock(wire_.mutex_);
    if (!stream_ || stopped_) return;
    resume(lock);
  }
  read_on();
  flush();
}

void TcpWire::Connection::stop() {
  Lock lock(wire_.mutex_);
  stopped_ = true;
  if (!stream_) return;
  stream_->stop();
  wire_.reports_.until(lock, [&] { return reading_ != Reading::taken_out && writing_ != Writing::here; });
}

std::optional<Landing> TcpWire::Connection::land(const Frame& frame) {
  if (const std::uint32_t play = wire_.settings_.epoch; frame.epoch != play)
    fail("{} from epoch {}, but the current epoch is {}", describe(frame.tag()), frame.epoch, play);
  const Lock lock(wire_.mutex_);
  return inbox_.land(frame);
}

void TcpWire::Connection::landed(const Frame& frame) {
  const Lock lock(wire_.mutex_);
  inbox_.landed(frame);
  wire_.reports_.add({true, peer_, frame.tag(), frame.offset, frame.offset + frame.length, frame.total});
}

void TcpWire::Connection::read_on() {
  {
    const Lock lock(wire_.mutex_);
    if (reading_ != Reading::idle || stopped_ || gone_) return;
    reading_ = Reading::under_way;
  }
  place_ = reader_.next();
  stream_->read_some(
      place_, [this](const std::error_code& error, std::size_t bytes) { error ? lost(error) : came(bytes); });
}

// A read that fills its buffer suggests that more data is available.
void TcpWire::Connection::came(std::size_t bytes) {
  for (std::size_t all = bytes; bytes > 0; all += bytes) {
    reader_.filled(bytes);
    {
      Lock lock(wire_.mutex_);
      take_out(lock);
      if (reading_ != Reading::idle || stopped_) return;
    }
    if (bytes < place_.size() || all >= in_a_row) break;
    place_ = reader_.next();
    bytes = stream_->read_now(place_);
  }
  read_on();
}

// A frame without a posted receive blocks its stream, and only the bytes read with it are buffered. This
// cannot deadlock as long as all ranks open rounds in the same order and each round posts its receives when
// it opens or once its preceding sends complete: the rank furthest behind then has a receive for everything
// ahead of the data that it awaits.
void TcpWire::Connection::take_out(Lock& lock) {
  Wants wants = Wants::nothing;
  reading_ = Reading::taken_out;
  do {
    lock.unlock();
    std::string wrong;
    try {
      wants = reader_.advance(*this);
    } catch (const Error& error) {
      wants = Wants::nothing;
      wrong = error.what();
    }
    if (!wrong.empty()) wire_.failed(peer_, "it sent " + wrong);
    lock.lock();
    try {
      wire_.reports_.tell(lock);
    } catch (...) {
      reading_ = Reading::over;
      throw;
    }
  } while (wants == Wants::receive && inbox_.expects(reader_.frame().tag()));
  reading_ = wants == Wants::bytes     ? Reading::idle
             : wants == Wants::receive ? Reading::parked
                                       : Reading::over;
}

void TcpWire::Connection::expected(const Tag& tag) {
  if (reading_ != Reading::parked || !(reader_.frame().tag() == tag)) return;
  reading_ = Reading::ready;
  wire_.call(*this);
}

bool TcpWire::Connection::resume(Lock& lock) {
  if (reading_ != Reading::ready || stopped_) return false;
  take_out(lock);
  if (reading_ == Reading::idle) wire_.call(*this);
  wire_.reports_.done();
  return true;
}

void TcpWire::Connection::write(Lock& lock) {
  if (!stream_ || stopped_ || writing_ != Writing::idle) return;  // the data is picked up later
  if (outbox.small()) push(lock);
  if (!silent() || wire_.reports_.unheard()) wire_.call(*this);
}

// Writes as much of the next batch as possible without blocking.
void TcpWire::Connection::push(Lock& lock) {
  outbox.draw();
  writing_ = Writing::here;
  lock.unlock();
  outbox.seal();
  outbox.written(stream_->write_now(outbox.left()));
  lock.lock();
  if (outbox.left().empty()) {
    all_left();
  } else {
    writing_ = Writing::stalled;
  }
  wire_.reports_.done();
}

void TcpWire::Connection::flush() {
  Lock lock(wire_.mutex_);
  for (std::size_t all = 0; all < in_a_row && writing_ == Writing::idle; all += outbox.bytes()) {
    if (stopped_ || outbox.empty()) return;
    push(lock);
    wire_.reports_.tell(lock);
  }
  if (stopped_ || writing_ == Writing::here || writing_ == Writing::under_way) return;
  if (writing_ == Writing::idle) return wire_.call(*this);
  writing_ = Writing::under_way;
  lock.unlock();
  write_rest();
}

void TcpWire::Connection::write_rest() {
  stream_->write_some(outbox.left(), [this](const std::error_code& error, std::size_t bytes) {
    if (error) return lost(error);
    outbox.written(bytes);
    if (!outbox.left().empty()) return write_rest();
    {
      Lock lock(wire_.mutex_);
      all_left();
      wire_.reports_.tell(lock);
    }
    flush();
  });
}

// Requires the mutex.
void TcpWire::Connection::all_left() {
  for (const Frame& frame : outbox.frames()) {
    if (frame.kind != Kind::piece) continue;
    wire_.reports_.add({false, peer_, frame.tag(), frame.offset, frame.offset + frame.length, frame.total});
  }
  writing_ = Writing::idle;
  wire_.reports_.done();
}

// Both the read and the write may fail, but only the first is reported.
void TcpWire::Connection::lost(const std::error_code& error) {
  Lock lock(wire_.mutex_);
  const bool known = std::exchange(gone_, true) || wire_.closing_ || reading_ == Reading::over;
  const std::string due = inbox_.due(reading_ == Reading::taken_out ? 0 : reader_.partly());
  lock.unlock();
  if (!known) wire_.failed(peer_, fmt::format("its connection was lost ({}): {}", error.message(), due));
}

TcpWire::TcpWire(Loop& loop, Membership& members, Links& links, const Settings& settings)
    : loop_(loop),
      members_(members),
      links_(links),
      settings_(with_members(settings, members)),
      attending_(std::make_unique<Wakeup>(loop, [this] { attend(); })) {
  assert(settings.piece > 0 && settings.piece % 64 == 0 && settings.streams > 0);
}

TcpWire::~TcpWire() {
  loop_.run([this] {
    attending_.reset();
    peers_.clear();
  });
}

// Requires the mutex.
TcpWire::Peer& TcpWire::peer(int rank) {
  auto& peer = peers_[rank];
  if (peer) return *peer;
  assert(rank >= 0 && rank < std::ssize(settings_.members) && rank != settings_.rank);
  peer = std::make_unique<Peer>(settings_.piece);
  for (int k = 0; k < settings_.streams; ++k) {
    peer->connections.push_back(std::make_unique<Connection>(*this, rank, peer->inbox));
    connections_.push_back(peer->connections.back().get());
  }
  if (rank < settings_.rank) {
    wanted_.push_back(rank);
    attending_->send();
  }
  return *peer;
}

// Schedules the connection for service on the loop thread. Requires the mutex.
void TcpWire::call(Connection& connection) {
  if (std::find(called_.begin(), called_.end(), &connection) == called_.end()) called_.push_back(&connection);
  attending_->send();
}

void TcpWire::attend() {
  std::vector<int> wanted;
  {
    Lock lock(mutex_);
    reports_.tell(lock);
    std::swap(called_, now_);
    std::swap(wanted_, wanted);
  }
  for (Connection* connection : now_) connection->attend();
  now_.clear();
  for (const int rank : wanted) {
    for (int index = 0; index < settings_.streams; ++index) links_.dial(number(rank), index);
  }
}

void TcpWire::adopt(int number, int index, std::unique_ptr<Stream> stream) {
  const auto& all = settings_.members;
  const auto rank = static_cast<int>(std::find(all.begin(), all.end(), number) - all.begin());
  Connection* connection = nullptr;
  if (index >= 0 && index < settings_.streams) {
    const Lock lock(mutex_);
    connection = peer(rank).connections[static_cast<std::size_t>(index)].get();
  }
  if (connection == nullptr || connection->open()) {
    return failed(rank,
                  fmt::format("it opened stream {}, which is a duplicate or exceeds the stream count of {}", index, settings_.streams));
  }
  connection->open(std::move(stream));
}

// Call without the mutex. `message` follows the peer's name in the error.
void TcpWire::failed(int peer, const std::string& what) {
  links_.fail(number(peer), what);
  wake();
}

void TcpWire::wake() {
  const Lock lock(mutex_);
  failed_ = true;
  reports_.wake();
}

void TcpWire::close() {
  Lock lock(mutex_);
  if (std::exchange(closing_, true) || over_) return;
  const std::vector<Connection*> all = connections_;  // copied, since it may grow while the mutex is released
  for (Connection* one : all) {
    if (!one->open()) continue;
    one->outbox.say_bye();
    one->write(lock);
  }
  const auto silent = [](const Connection* one) { return !one->open() || one->silent(); };
  if (loop_.here()) return;
  reports_.until(
      lock, [&] { return std::all_of(connections_.begin(), connections_.end(), silent); }, bye_time);
}

bool TcpWire::has_arrived() {
  const Lock lock(mutex_);
  return std::all_of(connections_.begin(), connections_.end(),
                     [](const Connection* one) { return one->has_arrived(); });
}

void TcpWire::look(double every_s) {
  int lost = -1;
  {
    const Lock lock(mutex_);
    if (closing_ || over_) return;
    for (Connection* one : connections_) {
      if (one->silent_looks(every_s) > looks) lost = one->peer();
    }
  }
  if (lost < 0) return;
  failed(lost, fmt::format("it is alive but has acknowledged no data for {:.3g} s: the link between the two ranks is down",
                           looks * every_s));
}

void TcpWire::attach(Listener* listener) {
  Lock lock(mutex_);
  const bool busy =
      std::any_of(connections_.begin(), connections_.end(),
                  [](const Connection* one) { return !one->silent(); }) ||
      std::any_of(peers_.begin(), peers_.end(), [](const auto& one) { return !one.second->inbox.empty(); });
  if (listener == nullptr && busy) {
    over_ = true;
    lock.unlock();
    loop_.run([this] {
      for (Connection* one : connections_) one->stop();
    });
    lock.lock();
  }
  reports_.attach(lock, listener);
}

void TcpWire::send(const Sending& sending) {
  const std::size_t piece = settings_.piece, streams = static_cast<std::size_t>(settings_.streams);
  assert(sending.first % piece == 0 && sending.last <= sending.body.size());
  Lock lock(mutex_);
  if (over_) return;
  Peer& to = peer(sending.peer);
  const std::size_t first = sending.first / piece;
  for (std::size_t k = 0; k < streams; ++k) {
    const std::size_t at = (first + (k + streams - first % streams) % streams) * piece;
    if (at >= sending.last && at != sending.first) continue;
    to.connections[k]->outbox.post(sending, at, streams * piece);
    to.connections[k]->write(lock);
  }
}

void TcpWire::receive(const Receiving& receiving) {
  const Lock lock(mutex_);
  if (over_) return;
  Peer& from = peer(receiving.peer);
  from.inbox.expect(receiving);
  for (auto& connection : from.connections) connection->expected(receiving.tag);
}

void TcpWire::throw_failure(Lock& lock) {
  lock.unlock();
  const auto what = members_.failure();
  lock.lock();
  if (!what && !members_.regroups()) return;  // wake() will be called again
  failed_ = true;
  if (!what) throw Regroup();
  throw_failed(*what, members_.failure_kind());
}

bool TcpWire::wait(const std::atomic<int>& pending, double seconds) {
  const auto time = std::chrono::steady_clock::now() + duration_of(seconds);
  Lock lock(mutex_);
  for (;;) {
    if (pending == 0) return true;
    if (std::exchange(failed_, false)) {
      throw_failure(lock);
      continue;
    }
    if (std::any_of(called_.begin(), called_.end(), [&](Connection* one) { return one->resume(lock); }))
      continue;
    if (reports_.tell(lock)) continue;
    if (std::chrono::steady_clock::now() >= time) return false;
    reports_.sleep(lock, pending, time);
  }
}

}  // namespace tacit::tcp
