#include "capi/callback_transport.h"

#include <algorithm>

#include "base/error.h"

namespace tacit {

CallbackTransport::CallbackTransport(const tacit_network& network)
    : network_(network), peers_(static_cast<std::size_t>(network.size)) {
  for (Peer& peer : peers_) {
    peer.rank = static_cast<int>(&peer - peers_.data());
    if (peer.rank == network.rank) continue;
    threads_.emplace_back([this, &peer] { run_sender(peer); });
    threads_.emplace_back([this, &peer] { run_receiver(peer); });
  }
}

CallbackTransport::~CallbackTransport() {
  send_to_all({.kind = Kind::close}, "");
  std::unique_lock lock(mutex_);
  const std::chrono::seconds patience(failure_.empty() ? 60 : 2);
  if (changed_.wait_for(lock, patience, [this] { return finished_threads_ == threads_.size(); })) return;
  lock.unlock();
  network_.abort(network_.user);
}

void CallbackTransport::Frame::copy_payload() {
  body.append(reinterpret_cast<const char*>(payload.data()), payload.size());
  payload = {};
}

void CallbackTransport::attach(TransportObserver* observer) {
  const std::lock_guard lock(mutex_);
  observer_ = observer;
  if (observer != nullptr) ++engine_;
  for (Peer& peer : peers_) {
    peer.expected.clear();
    for (Frame& frame : peer.outgoing) frame.copy_payload();
  }
}

void CallbackTransport::send(const SendOp& op) {
  const std::lock_guard lock(mutex_);
  std::size_t first = op.first;
  do {
    const std::size_t last = std::min(op.last, first + chunk_size());
    Frame frame{{Kind::data, engine_, op.tag, {first, last, op.payload.size()}}, ""};
    if (first == 0)
      frame.body.append(reinterpret_cast<const char*>(op.scalars.data()), op.scalars.size_bytes());
    frame.payload = op.payload.subspan(first, last - first);
    peers_[static_cast<std::size_t>(op.peer)].outgoing.push_back(std::move(frame));
    first = last;
  } while (first < op.last);
  changed_.notify_all();
}

void CallbackTransport::receive(const ReceiveOp& op) {
  const std::lock_guard lock(mutex_);
  peers_[static_cast<std::size_t>(op.peer)].expected.push_back({op});
  if (!is_in_observer_) deliver();
}

bool CallbackTransport::wait(const std::atomic<int>& pending, double seconds) {
  std::unique_lock lock(mutex_);
  const auto has_failed = [&] { return !failure_.empty() || std::ranges::any_of(peers_, &Peer::has_closed); };
  changed_.wait_for(lock, std::chrono::duration<double>(seconds),
                    [&] { return pending == 0 || has_failed(); });
  if (pending != 0 && has_failed()) fail_lost();
  return pending == 0;
}

std::optional<std::string> CallbackTransport::receive_text(int rank, double seconds) {
  std::unique_lock lock(mutex_);
  Peer& peer = peers_[static_cast<std::size_t>(rank)];
  const auto is_over = [&] { return !peer.texts.empty() || peer.has_closed || !failure_.empty(); };
  if (!changed_.wait_for(lock, std::chrono::duration<double>(seconds), is_over)) return std::nullopt;
  if (peer.texts.empty()) fail_lost();
  std::string text = std::move(peer.texts.front());
  peer.texts.pop_front();
  return text;
}

Position CallbackTransport::position_of(int rank) {
  const std::lock_guard lock(mutex_);
  return peers_[static_cast<std::size_t>(rank)].position;
}

int CallbackTransport::failed_rank() {
  const std::lock_guard lock(mutex_);
  return failed_rank_;
}

void CallbackTransport::abort(const std::string& reason) {
  const std::lock_guard lock(mutex_);
  set_failure(network_.rank, fmt::format("rank {} failed: {}", network_.rank, reason));
  send_to_all({.kind = Kind::abort}, failure_);
}

void CallbackTransport::fail_lost() const {
  if (!failure_.empty()) throw Error(failure_, ErrorKind::peer_lost);
  fail<ErrorKind::peer_lost>("rank {} has disconnected",
                             std::ranges::find_if(peers_, &Peer::has_closed)->rank);
}

void CallbackTransport::set_failure(int rank, const std::string& reason) {
  if (!failure_.empty()) return;
  failure_ = reason;
  failed_rank_ = rank;
}

void CallbackTransport::send_to_all(const Header& header, const std::string& body) {
  const std::lock_guard lock(mutex_);
  for (Peer& peer : peers_) {
    if (peer.rank != network_.rank) peer.outgoing.push_back({header, body});
  }
  changed_.notify_all();
}

void CallbackTransport::run_sender(Peer& peer) {
  const auto write = [&](const void* data, std::size_t size) {
    return size == 0 || network_.send(network_.user, peer.rank, data, size) == 0;
  };
  std::unique_lock lock(mutex_);
  for (;;) {
    changed_.wait(lock, [&] { return !peer.outgoing.empty(); });
    peer.outgoing.front().copy_payload();
    Header header = peer.outgoing.front().header;
    const std::string body = std::move(peer.outgoing.front().body);
    peer.outgoing.pop_front();
    header.body_bytes = body.size();
    lock.unlock();
    const bool is_sent = write(&header, sizeof header) && write(body.data(), body.size());
    lock.lock();
    if (!is_sent) set_failure(peer.rank, fmt::format("the connection to rank {} has failed", peer.rank));
    if (!is_sent || header.kind == Kind::close) break;
    if (header.kind != Kind::data || header.engine != engine_ || observer_ == nullptr) continue;
    is_in_observer_ = true;
    observer_->on_sent(peer.rank, header.tag, header.range.first, header.range.last);
    deliver();
  }
  ++finished_threads_;
  changed_.notify_all();
}

// A peer that closes gets the same in reply, so that both ranks' threads end.
void CallbackTransport::run_receiver(Peer& peer) {
  const auto read = [&](void* data, std::size_t size) {
    return size == 0 || network_.receive(network_.user, peer.rank, data, size) == 0;
  };
  while (!peer.has_closed) {
    Frame frame{};
    bool is_open = read(&frame.header, sizeof frame.header) && frame.header.body_bytes <= 16 * chunk_size();
    frame.body.resize(is_open ? frame.header.body_bytes : 0);
    is_open = is_open && read(frame.body.data(), frame.body.size());
    const std::lock_guard lock(mutex_);
    if (!is_open) set_failure(peer.rank, fmt::format("the connection to rank {} has failed", peer.rank));
    switch (is_open ? frame.header.kind : Kind::close) {
      case Kind::data: peer.arrived.push_back(std::move(frame)); break;
      case Kind::text: peer.texts.push_back(std::move(frame.body)); break;
      case Kind::position: peer.position = frame.header.position; break;
      case Kind::abort: set_failure(peer.rank, frame.body); break;
      case Kind::close:
        peer.outgoing.push_back({{.kind = Kind::close}, ""});
        ++finished_threads_;
        peer.has_closed = true;
    }
    deliver();
  }
}

void CallbackTransport::deliver() {
  is_in_observer_ = true;
  while (std::ranges::any_of(peers_, [this](Peer& peer) { return deliver_one(peer); })) {
  }
  is_in_observer_ = false;
  changed_.notify_all();
}

// Passes the oldest frame whose receive has been posted to the observer. Returns false if there is none.
bool CallbackTransport::deliver_one(Peer& peer) {
  for (auto frame = peer.arrived.begin(); frame != peer.arrived.end(); ++frame) {
    const Header header = frame->header;
    const auto expected =
        std::ranges::find(peer.expected, header.tag, [](const auto& e) { return e.op.tag; });
    if (header.engine != engine_ || expected == peer.expected.end()) continue;
    const ReceiveOp op = expected->op;
    const auto [first, last, total] = header.range;
    const auto scalars = std::as_writable_bytes(op.scalars.first(first == 0 ? op.scalars.size() : 0));
    const auto body = std::as_bytes(std::span(frame->body));
    const bool fits = op.exact ? total == op.payload.size() : total <= op.payload.size();
    if (!fits || first > last || last > total || body.size() != scalars.size() + last - first) {
      set_failure(peer.rank, fmt::format("rank {} has sent a message of an unexpected size", peer.rank));
      return false;
    }
    std::ranges::copy(body.first(scalars.size()), scalars.begin());
    std::ranges::copy(body.subspan(scalars.size()), op.payload.subspan(first).begin());
    expected->received += last - first;
    if (expected->received == total) peer.expected.erase(expected);
    peer.arrived.erase(frame);
    observer_->on_received(peer.rank, header.tag, header.range);
    return true;
  }
  return false;
}

}  // namespace tacit
