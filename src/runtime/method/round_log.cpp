#include "method/round_log.h"

#include <algorithm>

#include "base/bytes.h"
#include "base/key.h"
#include "base/system.h"
#include "base/text.h"
#include "kernels/crc32c.h"

namespace tacit {
namespace {

// The memory layouts are the wire format. A message of the `sparse` codec follows each TermHeader.
struct RoundHeader {
  ModelVersion result;
  std::uint64_t terms;
};
struct TermHeader {
  std::uint64_t first, size, bytes;
  double weight;
};

std::uint64_t version_id(Key key) {
  return key.bits() >> 11;
}

std::uint64_t unique_version_id() {
  return version_id(Key(fnv1a(random_hex(sizeof(std::uint64_t)))));
}

}  // namespace

LoggedRound LoggedRound::parse(ByteView& bytes, std::size_t elements) {
  const auto header = take_value<RoundHeader>(bytes);
  LoggedRound round{header.result, {}};
  while (round.terms.size() < header.terms) {
    const auto term = take_value<TermHeader>(bytes);
    if (term.first > elements || term.size > elements - term.first) fail("a logged round exceeds the model");
    const codec::sparse::MessageReader message(take_bytes(bytes, term.bytes), {term.first, term.size});
    message.validate();
    round.terms.push_back(message.term(static_cast<float>(term.weight)));
  }
  return round;
}

Bytes LoggedRound::serialize(std::size_t end) const {
  std::vector<TermHeader> headers;
  std::size_t total = sizeof(RoundHeader);
  for (const tacit_sparse_term& term : terms) {
    const codec::sparse::Format format{term.group_size, term.levels};
    const std::size_t block = format.block_size(), needed = end - std::min(end, term.first);
    const std::size_t size = std::min(term.size, (needed + block - 1) / block * block);
    headers.push_back({term.first, size, codec::sparse::message_bytes(format, size), term.weight});
    total += sizeof(TermHeader) + headers.back().bytes;
  }
  Bytes bytes(total);
  store_value(RoundHeader{result, terms.size()}, bytes, 0);
  for (std::size_t k = 0, at = sizeof(RoundHeader); k < terms.size(); ++k) {
    const TermHeader& header = headers[k];
    store_value(header, bytes, at);
    const codec::sparse::MessageWriter message({terms[k].group_size, terms[k].levels},
                                               {header.first, header.size},
                                               std::span(bytes).subspan(at + sizeof header, header.bytes));
    std::memcpy(message.term(1).data, terms[k].data, header.bytes - codec::sparse::header_bytes);
    at += sizeof header + header.bytes;
  }
  return bytes;
}

tacit_pass LoggedRound::pass() const {
  tacit_pass pass{};
  pass.kind = TACIT_PASS_REPLAY;
  pass.mean = terms.data();
  pass.mean_count = terms.size();
  pass.model_step = result.step;
  return pass;
}

RoundLog::RoundLog(std::size_t elements, long long step)
    : elements_(elements), version_{unique_version_id(), step} {}

// Rounds of more bytes than the model are not worth sending.
std::size_t RoundLog::max_bytes() const {
  return std::min(sizeof(float) * elements_, std::size_t{1} << 30);
}

void RoundLog::record(const tacit_pass& pass) {
  if (pass.kind == TACIT_PASS_COMMIT) return adopt({unique_version_id(), pass.model_step});
  const LoggedRound round{{version_.id, pass.model_step}, {pass.mean, pass.mean + pass.mean_count}};
  round.terms.empty() ? adopt(round.result) : append(round.serialize(elements_));
}

void RoundLog::append(Bytes round) {
  constexpr std::size_t enough_rounds = 32, enough_bytes = 32 << 20;
  const ModelVersion before = std::exchange(version_, load_value<ModelVersion>(round, 0));
  version_.id = version_id(Key(before.id).at(crc32c(std::span(round).subspan(sizeof version_.id))));
  store_value(version_, round, 0);
  bytes_ += round.size();
  while (!entries_.empty() &&
         bytes_ > (entries_.size() < enough_rounds ? max_bytes() : std::min(max_bytes(), enough_bytes))) {
    bytes_ -= entries_.front().bytes->size();
    entries_.pop_front();
  }
  entries_.push_back({before, version_, std::make_shared<Bytes>(std::move(round))});
}

void RoundLog::adopt(ModelVersion version) {
  if (std::exchange(version_, version).id == version.id) return;
  entries_.clear();
  bytes_ = 0;
}

std::optional<std::vector<RoundLog::Entry>> RoundLog::since(std::uint64_t id) const {
  const auto first = std::ranges::find(entries_, id, [](const Entry& entry) { return entry.before.id; });
  if (first == entries_.end() && id != version_.id) return std::nullopt;
  return std::vector(first, entries_.end());
}

ModelVersion RoundLog::closest_to(ModelVersion version) const {
  if (since(version.id)) return version;
  const auto next = std::ranges::find_if(entries_, [&](const Entry& entry) {
    return entry.before.step == version.step && entry.after.step > version.step;
  });
  return next == entries_.end() || version.step == 0 ? version_ : next->before;
}

}  // namespace tacit
