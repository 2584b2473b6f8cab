// Control plane messages and their serialization. See docs/reference/wire-format.md.
#pragma once

#include <cstdint>
#include <cstring>
#include <optional>
#include <ranges>
#include <span>
#include <string>
#include <string_view>
#include <tuple>
#include <type_traits>
#include <vector>

#include "backends/backend.h"
#include "backends/status.h"
#include "base/error.h"

namespace tacit::tcp {

enum class MessageType : std::uint32_t {
  heartbeat = 1,  // a Status
  digest,         // from the coordinator: a StatusReport for every rank
  contribution,   // a RoundMessage with a rank's contribution
  result,         // from the coordinator: a RoundMessage with the result
  failed,         // a FailureReport: a suspicion from a rank, or the decision of the coordinator
  bye,            // the last message; may name the next coordinator
  members,        // from the coordinator: a new Generation
  launcher,       // a LauncherMessage, between a gateway and the Registrar
  vote,           // a Vote
  commit,         // from the coordinator: the ballot of a Vote that all its voters have sent
};

// Its memory layout is the wire format.
struct MessageHeader {
  std::uint32_t length;
  MessageType type;
  std::uint32_t checksum;  // covers the preceding fields and the body
};
inline constexpr std::size_t message_header_bytes = sizeof(MessageHeader);

// Returns the maximum body size of a message type in bytes. Check it before allocating.
std::size_t max_message_bytes(MessageType type);
// Parses a header. Throws RuntimeError if it is invalid or the length exceeds the limit for its type.
MessageHeader read_message_header(std::span<const std::byte> from);
// Returns the checksum of a serialized header and its body.
std::uint32_t checksum(std::span<const std::byte> header, std::string_view text);
// Returns a serialized message, including its header.
std::string encode_message(MessageType type, std::string_view text);

// The purpose of a control round.
enum class RoundKind : std::uint8_t { rendezvous, broadcast, begin, finish };
std::string_view name_of(RoundKind kind);  // for example "to rendezvous"

// A contribution to a control round, or its result.
struct RoundMessage {
  std::uint64_t round = 0;
  RoundKind kind = RoundKind::rendezvous;
  std::string text;
  auto fields() { return std::tie(round, kind, text); }
};

// A report that a rank has failed.
struct FailureReport {
  int failed_rank = 0;
  std::string message;
  bool certain = false;     // act at once instead of waiting for the failed rank to send its own error
  std::uint32_t epoch = 0;  // the epoch in which the failure was detected
  ErrorKind kind = ErrorKind::peer_lost;
  auto fields() { return std::tie(failed_rank, message, certain, epoch, kind); }
};

// Announces that a rank holds the result of an operation, which it uses only once that is committed.
struct Vote {
  std::uint64_t ballot = 0;  // identifies the operation
  std::uint32_t generation = 0;
  std::vector<int> voters = {};
  double timeout_s = 0;  // for the other votes, after which the coordinator drops the ranks that owe one
  auto fields() { return std::tie(ballot, generation, voters, timeout_s); }
};

struct StatusReport {
  int rank = 0;
  double age_s = 0;
  Status status;
  auto fields() { return std::tie(rank, age_s, status); }
};

// The information that a process contributes to the rendezvous.
struct RankInfo {
  Member member;
  std::uint16_t port = 0;  // listening port
  std::vector<ConfigEntry> config;
  int rank = 0;
  auto fields() { return std::tie(member, port, config, rank); }
};

// The members of the job after a membership change.
struct Generation {
  std::uint32_t number = 1;
  std::vector<int> members;  // global ranks, oldest first; includes the coordinator
  std::string reason;        // cause of the change
  std::vector<RankInfo> joined = {};
  std::vector<RankInfo> all = {};  // set only if some ranks may have missed earlier joins
  auto fields() { return std::tie(number, members, reason, joined, all); }
};
// Epochs and control rounds are numbered separately in each generation.
constexpr std::uint32_t epoch_base(std::uint32_t generation) {
  return (generation - 1) << 16;
}
constexpr std::uint64_t round_base(std::uint32_t generation) {
  return static_cast<std::uint64_t>(generation - 1) << 32;
}

// The job state sent to a joining rank.
struct JoinResponse {
  std::vector<RankInfo> all;        // by global rank
  std::vector<ConfigEntry> config;  // identical on all ranks
  std::string last_broadcast;       // rank 0's last broadcast
  auto fields() { return std::tie(all, config, last_broadcast); }
};

// Between a machine's Gateway and the Registrar.
struct LauncherMessage {
  enum class Kind : std::uint8_t {
    apply,     // from a machine: `text` is its Machine
    end,       // from a machine: its ranks have exited; `text` is the failure, if any
    call,      // passed on: machine `to` must connect to machine `from` and present the `ticket`
    options,   // to a machine: `text` is the JobOptions
    roster,    // to a machine: `text` is the Roster
    failed,    // to a machine: `text` is the failure of another one, which ends this start
    notice,    // to a machine: `text` is for its user
    stop,      // to a machine: no further start follows; `text` is the reason, unless the job has succeeded
    restart,   // to a machine: its ranks are about to exit, so that replacements can join the next start
    conflict,  // passed on to all: the machines' shared files forbid any start; `text` has the user's choices
    no_restart,  // passed on: the failure that is about to end this start would recur after a restart
  };

  Kind kind = Kind::notice;
  std::string text = {};
  std::uint64_t from = 0, to = 0, ticket = 0;

  auto fields() { return std::tie(kind, text, from, to, ticket); }
};

// Numbers are stored in their in-memory representation, strings and vectors with a length prefix, and structs
// field by field.
namespace wire {

// Returns references to the fields of a struct, in wire order.
template <class T>
auto fields(T& value) {
  if constexpr (std::is_same_v<T, Status>) {
    return std::tie(value.heartbeat, value.since, value.now, value.activity, value.channel, value.phase,
                    value.peer, value.step, value.bytes, value.expected, value.bytes_transferred,
                    value.position.generation, value.position.steps, value.position.calls,
                    value.position.ended);
  } else if constexpr (std::is_same_v<T, Member>) {
    return std::tie(value.host, value.address, value.interface, value.pid, value.incarnation);
  } else if constexpr (std::is_same_v<T, ConfigEntry>) {
    return std::tie(value.name, value.value);
  } else {
    return value.fields();
  }
}

// The largest valid value of each type that not every byte represents.
inline constexpr std::tuple max_values{true,
                                       ProcessActivity::ended,
                                       static_cast<Channel>(channels - 1),
                                       RoundKind::finish,
                                       ErrorKind::planned_restart,
                                       LauncherMessage::Kind::no_restart};

template <class T>
void write(std::string& out, T& value) {
  if constexpr (std::is_scalar_v<T>) {
    out.append(reinterpret_cast<const char*>(&value), sizeof value);
  } else if constexpr (std::ranges::range<T>) {
    const auto length = static_cast<std::uint32_t>(value.size());
    write(out, length);
    if constexpr (std::is_same_v<T, std::string>) {
      out += value;
    } else {
      for (auto& item : value) write(out, item);
    }
  } else {
    std::apply([&](auto&... field) { (write(out, field), ...); }, fields(value));
  }
}

// Removes and returns the first `count` bytes of `in`. Throws RuntimeError if it is too short.
std::string_view take(std::string_view& in, std::size_t count);

template <class T>
void read(std::string_view& in, T& value) {
  if constexpr (std::is_enum_v<T> || std::is_same_v<T, bool>) {
    static_assert(sizeof(T) == 1);
    const int number = static_cast<std::uint8_t>(take(in, 1).front());
    const int limit = static_cast<int>(std::get<T>(max_values)) + 1;
    if (number >= limit)
      fail("a control message has the enum value {}, which must be less than {}", number, limit);
    value = static_cast<T>(number);
  } else if constexpr (std::is_arithmetic_v<T>) {
    std::memcpy(&value, take(in, sizeof value).data(), sizeof value);
  } else if constexpr (std::ranges::range<T>) {
    std::uint32_t length = 0;
    read(in, length);
    if constexpr (std::is_same_v<T, std::string>) {
      value = take(in, length);
    } else {
      while (value.size() < length) read(in, value.emplace_back());
    }
  } else {
    std::apply([&](auto&... field) { (read(in, field), ...); }, fields(value));
  }
}

}  // namespace wire

// Serializes the body of a message.
template <class T>
std::string pack(T value) {
  std::string out;
  wire::write(out, value);
  return out;
}

// Parses the body of a message. Throws RuntimeError if it is malformed.
template <class T>
T unpack(std::string_view text) {
  T value;
  wire::read(text, value);
  if (!text.empty()) fail("a control message is {} bytes too long", text.size());
  return value;
}

// Describes which config entries differ between which ranks. Returns nullopt if all match.
std::optional<std::string> config_mismatch(const std::vector<RankInfo>& ranks);
// Combines the rendezvous contributions into the member list. Throws RuntimeError if the configurations
// differ.
std::string combine_rank_infos(const std::vector<std::string>& parts);
// Returns, for example, "ranks 0, 2-5 and 7".
std::string name_of(const std::vector<int>& ranks);

}  // namespace tacit::tcp
