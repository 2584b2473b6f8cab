#include "session/divergence_check.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <set>
#include <utility>

#include "base/error.h"
#include "base/key.h"

namespace tacit {
namespace {

// A difference is reported after at most (checked_slices + 1) * rounds_per_check rounds.
constexpr long rounds_per_check = 16;
constexpr std::size_t checked_slices = 10;

double checksum_to_scalar(std::uint64_t checksum) {
  constexpr int mantissa_bits = 53;
  return static_cast<double>(Key(0).at(checksum).bits() >> (64 - mantissa_bits));
}

bool are_all_equal(std::span<const double> checksums) {
  return std::ranges::count(checksums, checksums.front()) == std::ssize(checksums);
}

}  // namespace

DivergenceCheck::DivergenceCheck(const Context& context, RangeChecksum checksum)
    : context_(context), checksum_(std::move(checksum)) {
  for (int rank = 0; rank < context_.engine.size(); ++rank) {
    if (rank != context_.engine.rank()) peers_.push_back(rank);
  }
}

// The slice depends only on `averages`, so a new generation repeats the check that its predecessor left open.
void DivergenceCheck::check_slice(long averages, long fragments) {
  const long check = averages / std::max(1L, rounds_per_check / fragments);
  if (check == last_check_) return;
  last_check_ = check;
  if (request_.is_open()) {
    receive();
    // These checksums are some rounds old. An average or rounding may have removed the difference since.
    if (!are_all_equal(received_)) check_model();
  }
  const std::size_t index = static_cast<std::size_t>(check - 1) % checked_slices;
  const std::size_t first = context_.layout.size() * index / checked_slices;
  const std::size_t end = context_.layout.size() * (index + 1) / checked_slices;
  send_checksums(std::array{Chunk{first, end - first}});
}

void DivergenceCheck::check_model() {
  if (request_.is_open()) receive();  // this check includes that slice
  send_checksums(std::array{Chunk{0, context_.layout.size()}});
  receive();
  if (are_all_equal(received_)) return;
  report(std::vector(received_));
  context_.backend.restart_generation("the sites resynchronize their shared models");
}

std::vector<std::size_t> DivergenceCheck::report(std::span<const double> checksums) {
  const std::size_t source = choose_source(checksums);
  std::vector<std::size_t> minority;
  for (std::size_t rank = 0; rank < checksums.size(); ++rank) {
    if (std::isnan(checksums[rank]) || checksums[rank] == checksums[source]) continue;
    minority.push_back(rank);
    if (std::cmp_equal(rank, context_.engine.rank())) context_.state.is_diverged = true;
  }
  std::string location;
  bool is_repeated = false;
  std::exception_ptr interruption;  // a lost peer must not hide the difference
  try {
    location = locate(checksums);
    all_gather(context_.state.is_diverged ? context_.state.repairs : 0);
    is_repeated = std::ranges::max(received_) > 0;
    all_gather(0);  // a barrier, so that no rank interrupts the others before they have the result
  } catch (const std::exception&) {
    interruption = std::current_exception();
  }
  const std::string problem =
      fmt::format("the shared models differ{}{}: {}. This points to a hardware fault or a bug",
                  is_repeated ? " again" : "", location, describe_groups(checksums));
  if (is_repeated || !context_.backend.connects_sites())
    fail<ErrorKind::other>("{}. Test the machines, and resume all of them from one checkpoint", problem);
  context_.warnings.push_back(
      fmt::format("{}. All sites continue with the model of {}", problem, context_.names[source]));
  if (interruption) std::rethrow_exception(interruption);
  return minority;
}

// Returns a rank of the largest group. In a tie, prefers the coordinator, and then the lowest rank.
std::size_t DivergenceCheck::choose_source(std::span<const double> checksums) const {
  const auto votes = [&](std::size_t rank) { return std::ranges::count(checksums, checksums[rank]); };
  auto source = static_cast<std::size_t>(context_.backend.coordinator_rank());
  for (std::size_t rank = 0; rank < checksums.size(); ++rank) {
    if (votes(rank) > votes(source)) source = rank;
  }
  return source;
}

// Compares each tensor, and returns, for example, " in tensor bias and 2 more".
std::string DivergenceCheck::locate(std::span<const double> checksums) {
  std::vector<Chunk> ranges;
  for (const TensorInfo& tensor : context_.layout.tensors) ranges.push_back({tensor.offset, tensor.size()});
  send_checksums(ranges);
  receive();
  std::vector<std::string> tensors;
  for (std::size_t tensor = 0; tensor < ranges.size(); ++tensor) {
    std::set<double> distinct;
    for (std::size_t rank = 0; rank < checksums.size(); ++rank) {
      if (!std::isnan(checksums[rank])) distinct.insert(received(tensor)[rank]);
    }
    if (distinct.size() > 1) tensors.push_back(context_.layout.tensors[tensor].name);
  }
  if (tensors.empty()) tensors.emplace_back("\"outer momentum\"");  // the rest of the shared state
  std::string location = fmt::format(" in tensor {}", tensors.front());
  if (tensors.size() > 1) location += fmt::format(" and {} more", tensors.size() - 1);
  return location;
}

void DivergenceCheck::send_checksums(std::span<const Chunk> ranges) {
  sent_.clear();
  for (const Chunk range : ranges) sent_.push_back(checksum_to_scalar(checksum_(range)));
  send();
}

void DivergenceCheck::all_gather(double value) {
  sent_.assign(1, value);
  send();
  receive();
}

void DivergenceCheck::send() {
  ++exchanges_;
  request_ = context_.engine.exchange({Channel::checksums, exchanges_, {{}, {}, sent_}, peers_, peers_});
}

void DivergenceCheck::receive() {
  const std::span<const Message> messages = request_.wait();
  received_.clear();
  for (std::size_t range = 0; range < sent_.size(); ++range) {
    for (const Message& message : messages) received_.push_back(message.scalars[range]);
    received_.insert(received_.end() - std::ssize(messages) + context_.engine.rank(), sent_[range]);
  }
  request_.release();
  request_.wait_sent();
}

std::span<const double> DivergenceCheck::received(std::size_t range) const {
  return std::span(received_).subspan(range * context_.names.size(), context_.names.size());
}

// Returns, for example, "rank 0, rank 2 versus rank 1".
std::string DivergenceCheck::describe_groups(std::span<const double> checksums) const {
  std::vector<std::string> groups(checksums.size());  // by their first rank
  for (std::size_t rank = 0; rank < checksums.size(); ++rank) {
    if (std::isnan(checksums[rank])) continue;
    const auto first = std::ranges::find(checksums, checksums[rank]) - checksums.begin();
    std::string& group = groups[static_cast<std::size_t>(first)];
    if (!group.empty()) group += ", ";
    group += context_.names[rank];
  }
  std::erase(groups, "");
  return fmt::format("{}", fmt::join(groups, " versus "));
}

}  // namespace tacit
