#include "wire_job.h"

#include <fmt/format.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>

#include "base/key.h"

namespace tacit::tcp::test {
namespace {

int units(std::size_t bytes) {
  return static_cast<int>(std::max<std::size_t>(1, bytes));
}

}  // namespace

std::pair<Socket, Socket> connected(asio::io_context& one, asio::io_context& other) {
  using asio::ip::tcp;
  asio::io_context io;
  tcp::acceptor acceptor(io, {asio::ip::address_v4::loopback(), 0});
  std::pair<Socket, Socket> both{Socket(one), Socket(other)};
  both.first.connect(acceptor.local_endpoint());
  acceptor.accept(both.second);
  return both;
}

std::vector<std::byte> drawn(std::size_t bytes, std::uint64_t seed) {
  std::vector<std::byte> all(bytes);
  for (std::size_t i = 0; i < bytes; i += sizeof(std::uint64_t)) {
    const std::uint64_t bits = Key{seed}.bits(i);
    std::memcpy(all.data() + i, &bits, std::min(sizeof bits, bytes - i));
  }
  return all;
}

Rank::Rank(WireJob& job, int rank, int size, const Settings& settings)
    : job_(job),
      rank_(rank),
      members_(rank, size),
      loop_([](const std::string& what) { ADD_FAILURE() << what; }),
      wire_(std::make_unique<TcpWire>(loop_, members_, static_cast<Links&>(*this), settings)) {
  wire_->attach(this);
}

Rank::~Rank() {
  wire_->attach(nullptr);
  wire_ = nullptr;
  loop_.stop();
}

void Rank::adopt(int peer, int index, std::unique_ptr<Stream> stream) {
  loop_.run([&] { wire_->adopt(peer, index, std::move(stream)); });
}

void Rank::dial(int peer, int index) {
  ++job_.dialled;
  auto both = connected(loop_.context(), job_[peer].loop().context());
  auto mine = plain(std::move(both.first));
  wire_->adopt(peer, index, job_.wrap ? job_.wrap(std::move(mine)) : std::move(mine));
  auto theirs = std::make_shared<std::unique_ptr<Stream>>(plain(std::move(both.second)));
  TcpWire& wire = job_[peer].wire();
  job_[peer].loop().post([&wire, theirs, index, me = rank_] { wire.adopt(me, index, std::move(*theirs)); });
}

void Rank::fail(int culprit, const std::string& what) {
  job_.fail(culprit, what);
}

void Rank::send(int peer, const Tag& tag, std::span<const std::byte> body, std::span<const double> head) {
  send_part({peer, tag, head, body, 0, body.size()});
}

void Rank::send_part(const Sending& sending) {
  pending_ += units(sending.last - sending.first);
  wire_->send(sending);
}

void Rank::receive(const Receiving& receiving) {
  pending_ += units(receiving.body.size());
  if (!receiving.exact) {
    const std::lock_guard lock(mutex_);
    most_[{receiving.peer, receiving.tag.channel, receiving.tag.phase, receiving.tag.step}] =
        receiving.body.size();
  }
  wire_->receive(receiving);
}

void Rank::came(int peer, const Tag& tag, const Landed& bytes) {
  const auto [first, last, total] = bytes;
  int more = 0;
  if (keeps) {
    const std::lock_guard lock(mutex_);
    const Name name{peer, tag.channel, tag.phase, tag.step};
    Told& told = told_[name];
    told.bytes += last - first;
    told.total = total;
    told.offsets.push_back(first);
    const auto most = most_.find(name);
    if (first == 0 && most != most_.end()) more = units(most->second) - units(total);
  }
  pending_ -= units(last - first) + more;
}

void Rank::left(int /*peer*/, const Tag& /*tag*/, std::size_t first, std::size_t last) {
  pending_ -= units(last - first);
}

Told Rank::told(int peer, const Tag& tag) {
  const std::lock_guard lock(mutex_);
  return told_[{peer, tag.channel, tag.phase, tag.step}];
}

WireJob::WireJob(int ranks, const Settings& settings) {
  for (int rank = 0; rank < ranks; ++rank)
    ranks_.push_back(std::make_unique<Rank>(*this, rank, ranks, settings));
}

// As in a real job, all ranks close before any is destroyed.
WireJob::~WireJob() {
  for (auto& rank : ranks_) rank->wire().close();
  wrap = nullptr;
  const std::lock_guard lock(mutex_);
  over_ = true;
}

void WireJob::fail(int culprit, const std::string& what) {
  const std::lock_guard lock(mutex_);
  if (over_) return;
  if (!failure_) failure_ = fmt::format("rank {}: {}", culprit, what);
  for (auto& rank : ranks_) {
    rank->members().fail(*failure_);
    rank->wire().wake();
  }
}

std::optional<std::string> WireJob::failure() const {
  const std::lock_guard lock(mutex_);
  return failure_;
}

}  // namespace tacit::tcp::test
