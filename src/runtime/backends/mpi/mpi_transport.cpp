#include "backends/mpi/mpi_transport.h"

#include <sched.h>

#include <algorithm>
#include <csignal>
#include <cstring>

#include "backends/engine.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::mpi {
namespace {

constexpr std::size_t max_inline_bytes = 16 * 1024;
// MPI guarantees tags up to 32767. Only long chunks have their own tags.
constexpr int header_tag = 0, max_tag = 32767;
constexpr int inline_chunk = 0, heartbeat_tag = -1;

constexpr int spin_count = 200;  // a few microseconds
// After spinning, a waiter yields repeatedly and finally sleeps for negligibly short intervals.
constexpr double yield_period_s = 0.0004, max_nap_s = 0.0001;

// Rounds come in bursts, so the background thread keeps polling for a while, which is cheaper than a wakeup.
constexpr std::chrono::microseconds poll_interval{100}, idle_interval{50'000};
constexpr double linger_s = 0.005;
constexpr double heartbeat_interval_s = 0.1;

void append(std::vector<std::byte>& packet, std::span<const std::byte> bytes) {
  packet.insert(packet.end(), bytes.begin(), bytes.end());
}

}  // namespace

MpiTransport::MpiTransport(const Processes& processes, StatusTable& status_table)
    : processes_(processes), status_table_(status_table) {
  // Leave signal handling to the application's threads.
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  thread_ = std::jthread([this](const std::stop_token& stop) { run(stop); });
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

void MpiTransport::run(const std::stop_token& stop) {
  double awake_until_s = 0;
  while (!stop.stop_requested()) {
    poll();
    if (busy_) awake_until_s = monotonic_seconds() + linger_s;
    if (monotonic_seconds() < awake_until_s) {
      std::this_thread::sleep_for(poll_interval);
    } else {
      std::unique_lock lock(sleep_mutex_);
      wake_.wait_for(lock, stop, idle_interval, [this] { return busy(); });
    }
  }
}

bool MpiTransport::wait(const std::function<bool()>& done, double seconds) {
  for (int k = 0; k < spin_count && !busy_; ++k) {
    if (done()) return true;
    cpu_relax();
  }
  const double begin_s = monotonic_seconds();
  while (!done()) {
    if (busy_) poll();
    const double waited_s = monotonic_seconds() - begin_s;
    if (waited_s > seconds) return done();
    if (waited_s < yield_period_s) {
      sched_yield();
    } else {
      status_table_.check(heartbeat_timeout_s_);
      std::this_thread::sleep_for(to_duration(std::min(max_nap_s, waited_s / 16)));
    }
  }
  return true;
}

bool MpiTransport::wait_with_progress(const std::function<bool()>& done, double timeout_s) {
  return tacit::wait_with_progress([&](double seconds) { return wait(done, seconds); },
                                   [this] { return status_table_.bytes_transferred(); }, timeout_s);
}

// Any exception aborts the job and is reported to the waiting threads.
template <class Body>
void MpiTransport::run_guarded(const Body& body) {
  try {
    std::invoke(body);
  } catch (const std::exception& error) {
    status_table_.abort(fmt::format("{}: {}", processes_.name(), error.what()));
  }
  const bool busy = !requests_.empty() || !posted_receives_.empty();
  if (busy_.exchange(busy) || !busy) return;
  { const std::lock_guard lock(sleep_mutex_); }  // the thread has not checked yet or is already waiting
  wake_.notify_one();
}

void MpiTransport::poll() {
  RecursiveLock lock(processes_.mpi_mutex, std::defer_lock);
  if (!lock.try_lock()) return;
  run_guarded([this]() TACIT_REQUIRES(processes_.mpi_mutex) {
    send_heartbeat();
    receive_headers();
    finish_requests();
    for (std::size_t k = 0; k < unmatched_.size();) {
      if (match(unmatched_[k])) {
        free_packets_.push_back(std::move(unmatched_[k].packet));
        unmatched_.erase(unmatched_.begin() + static_cast<std::ptrdiff_t>(k));
      } else {
        ++k;
      }
    }
  });
}

void MpiTransport::attach(TransportObserver* observer) {
  const RecursiveLock lock(processes_.mpi_mutex);
  observer_ = observer;
}

void MpiTransport::receive(const ReceiveOp& op) {
  const RecursiveLock lock(processes_.mpi_mutex);
  run_guarded([&]() TACIT_REQUIRES(processes_.mpi_mutex) { posted_receives_.push_back({op, 0}); });
}

void MpiTransport::send(const SendOp& op) {
  const RecursiveLock lock(processes_.mpi_mutex);
  run_guarded([&]() TACIT_REQUIRES(processes_.mpi_mutex) {
    std::size_t first = op.first;
    do {
      const std::size_t last = std::min(op.last, first + chunk_size());
      const std::span<const std::byte> body = op.payload.subspan(first, last - first);
      const bool is_long = body.size() > max_inline_bytes;
      if (is_long) last_tag_ = last_tag_ % max_tag + 1;
      const Header header{op.tag, first, last, op.payload.size(), is_long ? last_tag_ : inline_chunk};
      std::vector<std::byte> packet = make_packet(header);
      if (first == 0) append(packet, std::as_bytes(op.scalars));
      if (!is_long) append(packet, body);
      post({op.peer, false, header, std::move(packet)});
      if (is_long) post({op.peer, false, header, {}}, {const_cast<std::byte*>(body.data()), body.size()});
      first = last;
    } while (first < op.last);
  });
}

std::vector<std::byte> MpiTransport::make_packet(const Header& header) {
  std::vector<std::byte> packet;
  if (!free_packets_.empty()) {
    packet = std::move(free_packets_.back());
    free_packets_.pop_back();
    packet.clear();
  }
  append(packet, std::as_bytes(std::span(&header, 1)));
  return packet;
}

void MpiTransport::post(Transfer transfer, std::span<std::byte> long_chunk) {
  // The packet's memory stays valid when it is moved.
  const auto memory = transfer.packet.empty() ? long_chunk : std::span<std::byte>(transfer.packet);
  const int mpi_tag = transfer.packet.empty() ? transfer.header.mpi_tag : header_tag;
  MPI_Request request = MPI_REQUEST_NULL;
  const int size = static_cast<int>(memory.size()), peer = transfer.peer;
  check(transfer.incoming ? MPI_Irecv(memory.data(), size, MPI_BYTE, peer, mpi_tag, processes_.all, &request)
                          : MPI_Isend(memory.data(), size, MPI_BYTE, peer, mpi_tag, processes_.all, &request),
        transfer.incoming ? "MPI_Irecv" : "MPI_Isend");
  requests_.push_back(request);
  transfers_.push_back(std::move(transfer));
}

void MpiTransport::receive_headers() {
  for (;;) {
    int available = 0, size = 0;
    MPI_Message message = MPI_MESSAGE_NULL;
    MPI_Status status;
    check(MPI_Improbe(MPI_ANY_SOURCE, header_tag, processes_.all, &available, &message, &status),
          "MPI_Improbe");
    if (available == 0) return;
    MPI_Get_count(&status, MPI_BYTE, &size);
    std::vector<std::byte> packet = make_packet({});
    packet.resize(static_cast<std::size_t>(size));
    MPI_Request request = MPI_REQUEST_NULL;
    check(MPI_Imrecv(packet.data(), size, MPI_BYTE, &message, &request), "MPI_Imrecv");
    requests_.push_back(request);
    transfers_.push_back({status.MPI_SOURCE, true, {}, std::move(packet)});
  }
}

void MpiTransport::finish_requests() {
  for (;;) {
    int index = MPI_UNDEFINED, completed = 0;
    check(MPI_Testany(static_cast<int>(requests_.size()), requests_.data(), &index, &completed,
                      MPI_STATUS_IGNORE),
          "MPI_Testany");
    if (completed == 0 || index == MPI_UNDEFINED) return;
    Transfer entry = std::move(transfers_[static_cast<std::size_t>(index)]);
    requests_.erase(requests_.begin() + index);
    transfers_.erase(transfers_.begin() + index);
    if (entry.incoming && !entry.packet.empty()) {
      std::memcpy(&entry.header, entry.packet.data(), sizeof(Header));
      unmatched_.push_back(std::move(entry));
      continue;
    }
    if (entry.packet.empty() || entry.header.mpi_tag == inline_chunk)
      notify(entry.peer, entry.incoming, entry.header);
    if (!entry.packet.empty()) free_packets_.push_back(std::move(entry.packet));
  }
}

// Returns false if no matching receive has been posted yet.
bool MpiTransport::match(Transfer& unmatched) {
  const Header header = unmatched.header;
  const int peer = unmatched.peer;
  const std::span<std::byte> contents = std::span(unmatched.packet).subspan(sizeof header);
  if (header.mpi_tag == heartbeat_tag) {
    status_table_.merge(contents);
    return true;
  }
  const auto found = std::ranges::find_if(posted_receives_, [&](const PostedReceive& entry) {
    return entry.op.peer == peer && entry.op.tag == header.tag;
  });
  if (found == posted_receives_.end()) return false;
  const ReceiveOp to = found->op;
  const std::span<std::byte> scalars =
      std::as_writable_bytes(header.first == 0 ? to.scalars : std::span<double>());
  const std::size_t scalar_bytes =
      contents.size() - (header.mpi_tag == inline_chunk ? header.last - header.first : 0);
  const bool fits = to.exact ? header.total == to.payload.size() : header.total <= to.payload.size();
  if (!fits || scalar_bytes != scalars.size()) {
    fail("message from {} at step {} ({}, phase {}): received {} bytes, expected {}", processes_.name(peer),
         step_of_tag(header.tag.step), name_of(header.tag.channel), header.tag.phase,
         header.total + scalar_bytes, to.payload.size() + scalars.size());
  }
  found->matched_bytes += header.last - header.first;
  if (found->matched_bytes == header.total) posted_receives_.erase(found);
  std::ranges::copy(contents.first(scalars.size()), scalars.begin());
  const std::span<std::byte> chunk = to.payload.subspan(header.first, header.last - header.first);
  if (header.mpi_tag == inline_chunk) {
    std::ranges::copy(contents.subspan(scalars.size()), chunk.begin());
    notify(peer, true, header);
  } else {
    post({peer, true, header, {}}, chunk);
  }
  return true;
}

// The observer may call send() and receive().
void MpiTransport::notify(int peer, bool incoming, const Header& header) {
  bytes_transferred_ = bytes_transferred_ + static_cast<double>(header.last - header.first);
  if (observer_ == nullptr) return;
  if (incoming) {
    observer_->on_received(peer, header.tag, {header.first, header.last, header.total});
  } else {
    observer_->on_sent(peer, header.tag, header.first, header.last);
  }
}

// Sends the status table to the rank at offset 1, 2, 4, ... in turn, so an update reaches all ranks in
// log2(size) heartbeats.
void MpiTransport::send_heartbeat() {
  const int size = processes_.size, self = processes_.rank;
  if (!sends_heartbeats_ || size == 1 || monotonic_seconds() < next_heartbeat_s_) return;
  next_heartbeat_s_ = monotonic_seconds() + heartbeat_interval_s;
  hop_ = 2 * hop_ < size ? 2 * hop_ : 1;
  const Header header{{}, 0, 0, 0, heartbeat_tag};
  std::vector<std::byte> packet = make_packet(header);
  status_table_.append_heartbeat(bytes_transferred_, packet);
  post({(self + hop_) % size, false, header, std::move(packet)});
}

}  // namespace tacit::mpi
