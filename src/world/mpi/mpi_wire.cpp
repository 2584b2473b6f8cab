#include "world/mpi/mpi_wire.h"

#include <sched.h>

#include <algorithm>
#include <csignal>
#include <cstring>

#include "base/error.h"
#include "base/system.h"

namespace tacit::mpi {
namespace {

constexpr std::size_t short_piece = 16 * 1024;
// MPI guarantees tags up to 32767. Only long chunks have their own tags.
constexpr int header_tag = 0, last_number = 32767;
constexpr int within = 0, is_news = -1;

constexpr int first_looks = 200;  // a few microseconds
// After spinning, a waiter yields repeatedly and finally sleeps for negligibly short intervals.
constexpr double yields_s = 0.0004, longest_nap_s = 0.0001;

// Rounds come in bursts, so the background thread keeps polling for a while, which is cheaper than a wakeup.
constexpr std::chrono::microseconds between_looks{100}, longest_sleep{50'000};
constexpr double stays_awake_s = 0.005;
constexpr double between_news_s = 0.1;

void append(std::vector<std::byte>& text, std::span<const std::byte> more) {
  text.insert(text.end(), more.begin(), more.end());
}

}  // namespace

MpiWire::MpiWire(const Processes& processes, StatusTable& ranks) : processes_(processes), ranks_(ranks) {
  // Leave signal handling to the application's threads.
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  thread_ = std::thread([this] { run(); });
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

MpiWire::~MpiWire() {
  over_ = true;
  { const std::lock_guard lock(sleep_); }
  wake_.notify_one();
  thread_.join();
}

void MpiWire::run() {
  double awake_until_s = 0;
  while (!over_) {
    move();
    if (busy_) awake_until_s = seconds_now() + stays_awake_s;
    if (seconds_now() < awake_until_s) {
      std::this_thread::sleep_for(between_looks);
    } else {
      std::unique_lock lock(sleep_);
      wake_.wait_for(lock, longest_sleep, [this] { return over_ || busy_; });
    }
  }
}

bool MpiWire::wait(const std::function<bool()>& over, double seconds) {
  for (int k = 0; k < first_looks && !busy_; ++k) {
    if (over()) return true;
    pause();
  }
  const double begin_s = seconds_now();
  while (!over()) {
    if (busy_) move();
    const double waited_s = seconds_now() - begin_s;
    if (waited_s > seconds) return over();
    if (waited_s < yields_s) {
      sched_yield();
    } else {
      ranks_.check(silence_s_);
      std::this_thread::sleep_for(duration_of(std::min(longest_nap_s, waited_s / 16)));
    }
  }
  return true;
}

bool MpiWire::wait_while_moving(const std::function<bool()>& over, double timeout_s) {
  return tacit::wait_while_moving([&](double seconds) { return wait(over, seconds); },
                                  [this] { return ranks_.moved(); }, timeout_s);
}

// Any exception aborts the job and is reported to the waiting threads.
template <class Work>
void MpiWire::work(const Work& work) {
  try {
    work();
  } catch (const std::exception& error) {
    ranks_.abort(fmt::format("{}: {}", processes_.name(), error.what()));
  }
  const bool busy = !requests_.empty() || !awaited_.empty();
  if (busy_.exchange(busy) || !busy) return;
  { const std::lock_guard lock(sleep_); }  // the thread has not checked yet or is already waiting
  wake_.notify_one();
}

void MpiWire::move() {
  const std::unique_lock lock(processes_.calls, std::try_to_lock);
  if (!lock.owns_lock()) return;
  work([this] {
    tell_news();
    take_headers();
    finish_requests();
    for (std::size_t k = 0; k < announced_.size();) {
      if (match(announced_[k])) {
        announced_.erase(announced_.begin() + static_cast<std::ptrdiff_t>(k));
      } else {
        ++k;
      }
    }
  });
}

void MpiWire::attach(Listener* listener) {
  const std::lock_guard lock(processes_.calls);
  listener_ = listener;
}

void MpiWire::receive(const Receiving& receiving) {
  const std::lock_guard lock(processes_.calls);
  work([&] { awaited_.push_back({receiving, 0}); });
}

void MpiWire::send(const Sending& sending) {
  const std::lock_guard lock(processes_.calls);
  work([&] {
    std::size_t first = sending.first;
    do {
      const std::size_t last = std::min(sending.last, first + piece());
      const std::span<const std::byte> body = sending.body.subspan(first, last - first);
      const bool is_long = body.size() > short_piece;
      if (is_long) number_ = number_ % last_number + 1;
      const Header header{sending.tag, first, last, sending.body.size(), is_long ? number_ : within};
      std::vector<std::byte> text = text_of(header);
      if (first == 0) append(text, std::as_bytes(sending.head));
      if (!is_long) append(text, body);
      post(sending.peer, header, std::move(text));
      if (is_long) {
        post({sending.peer, false, header, {}}, {const_cast<std::byte*>(body.data()), body.size()}, number_);
      }
      first = last;
    } while (first < sending.last);
  });
}

std::vector<std::byte> MpiWire::text_of(const Header& header) {
  std::vector<std::byte> text;
  if (!texts_.empty()) {
    text = std::move(texts_.back());
    texts_.pop_back();
    text.clear();
  }
  append(text, std::as_bytes(std::span(&header, 1)));
  return text;
}

void MpiWire::post(int peer, const Header& header, std::vector<std::byte> text) {
  const std::span<std::byte> memory = text;  // stays valid when `packet` is moved
  post({peer, false, header, std::move(text)}, memory, header_tag);
}

void MpiWire::post(Transfer transfer, std::span<std::byte> memory, int number) {
  MPI_Request request = MPI_REQUEST_NULL;
  const int size = static_cast<int>(memory.size()), peer = transfer.peer;
  check(transfer.incoming ? MPI_Irecv(memory.data(), size, MPI_BYTE, peer, number, processes_.all, &request)
                          : MPI_Isend(memory.data(), size, MPI_BYTE, peer, number, processes_.all, &request),
        transfer.incoming ? "MPI_Irecv" : "MPI_Isend");
  requests_.push_back(request);
  transfers_.push_back(std::move(transfer));
}

void MpiWire::take_headers() {
  for (;;) {
    int there = 0, size = 0;
    MPI_Message message = MPI_MESSAGE_NULL;
    MPI_Status status;
    check(MPI_Improbe(MPI_ANY_SOURCE, header_tag, processes_.all, &there, &message, &status), "MPI_Improbe");
    if (there == 0) return;
    MPI_Get_count(&status, MPI_BYTE, &size);
    std::vector<std::byte> text = text_of({});
    text.resize(static_cast<std::size_t>(size));
    MPI_Request request = MPI_REQUEST_NULL;
    check(MPI_Imrecv(text.data(), size, MPI_BYTE, &message, &request), "MPI_Imrecv");
    requests_.push_back(request);
    transfers_.push_back({status.MPI_SOURCE, true, {}, std::move(text)});
  }
}

void MpiWire::finish_requests() {
  for (;;) {
    int which = MPI_UNDEFINED, ended = 0;
    check(
        MPI_Testany(static_cast<int>(requests_.size()), requests_.data(), &which, &ended, MPI_STATUS_IGNORE),
        "MPI_Testany");
    if (ended == 0 || which == MPI_UNDEFINED) return;
    Transfer one = std::move(transfers_[static_cast<std::size_t>(which)]);
    requests_.erase(requests_.begin() + which);
    transfers_.erase(transfers_.begin() + which);
    if (one.incoming && !one.text.empty()) {
      std::memcpy(&one.header, one.text.data(), sizeof(Header));
      announced_.push_back(std::move(one));
      continue;
    }
    if (one.text.empty() || one.header.number == within) tell(one.peer, one.incoming, one.header);
    if (!one.text.empty()) texts_.push_back(std::move(one.text));
  }
}

// Returns false if no matching receive has been posted yet.
bool MpiWire::match(Transfer& announced) {
  const Header header = announced.header;
  const int peer = announced.peer;
  const std::span<std::byte> behind = std::span(announced.text).subspan(sizeof header);
  if (header.number == is_news) {
    ranks_.hear(behind);
    texts_.push_back(std::move(announced.text));
    return true;
  }
  const auto found = std::ranges::find_if(
      awaited_, [&](const Awaited& one) { return one.what.peer == peer && one.what.tag == header.tag; });
  if (found == awaited_.end()) return false;
  const Receiving to = found->what;
  const std::span<std::byte> head = std::as_writable_bytes(header.first == 0 ? to.head : std::span<double>());
  const std::size_t head_came = behind.size() - (header.number == within ? header.last - header.first : 0);
  const bool fits = to.exact ? header.total == to.body.size() : header.total <= to.body.size();
  if (!fits || head_came != head.size()) {
    fail("message from {} at step {} ({}, phase {}): received {} bytes, expected {}",
         processes_.name(peer), header.tag.step, name_of(header.tag.channel), header.tag.phase,
         header.total + head_came, to.body.size() + head.size());
  }
  found->announced += header.last - header.first;
  if (found->announced == header.total) awaited_.erase(found);
  std::ranges::copy(behind.first(head.size()), head.begin());
  const std::span<std::byte> piece = to.body.subspan(header.first, header.last - header.first);
  if (header.number == within) {
    std::ranges::copy(behind.subspan(head.size()), piece.begin());
    tell(peer, true, header);
  } else {
    post({peer, true, header, {}}, piece, header.number);
  }
  texts_.push_back(std::move(announced.text));
  return true;
}

// The observer may call send() and receive().
void MpiWire::tell(int peer, bool incoming, const Header& piece) {
  moved_ = moved_ + static_cast<double>(piece.last - piece.first);
  if (listener_ == nullptr) return;
  if (incoming) {
    listener_->came(peer, piece.tag, {piece.first, piece.last, piece.total});
  } else {
    listener_->left(peer, piece.tag, piece.first, piece.last);
  }
}

// Sends the status table to the rank at offset 1, 2, 4, ... in turn, so an update reaches all ranks in
// log2(size) heartbeats.
void MpiWire::tell_news() {
  const int size = processes_.size, self = processes_.rank;
  if (!tells_news_ || size == 1 || seconds_now() < next_news_s_) return;
  next_news_s_ = seconds_now() + between_news_s;
  hop_ = 2 * hop_ < size ? 2 * hop_ : 1;
  const Header header{{}, 0, 0, 0, is_news};
  std::vector<std::byte> text = text_of(header);
  ranks_.tell(moved_, text);
  post((self + hop_) % size, header, std::move(text));
}

}  // namespace tacit::mpi
