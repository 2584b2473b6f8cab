// Control plane messages and their serialization. See docs/reference/wire-format.md.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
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
};

struct MessageHeader {
  MessageType type;
  std::uint32_t length, checksum;  // the checksum covers the header and the body
};
inline constexpr std::size_t message_header_bytes = 12;

// Returns the maximum body size of a message type in bytes. Check it before allocating.
std::size_t max_message_bytes(MessageType type);
// Parses a header. Throws Error if it is invalid or the length exceeds the limit for its type.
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
};

// A report that a rank has failed.
struct FailureReport {
  int failed_rank = 0;
  std::string message;
  bool certain = false;     // no report from the failed rank itself is expected
  std::uint32_t epoch = 0;  // in which the failure was detected
  ErrorKind kind = ErrorKind::peer_lost;
};

struct StatusReport {
  int rank = 0;
  double age_s = 0;
  Status status;
};

// The information that a process contributes to the rendezvous.
struct RankInfo {
  Member member;
  std::uint16_t port = 0;  // listening port
  std::vector<ConfigEntry> config;
  int rank = 0;
};

// The members of the job after a membership change.
struct Generation {
  std::uint32_t number = 1;
  std::vector<int> members;  // global ranks, oldest first; includes the coordinator
  std::string reason;        // cause of the change
  std::vector<RankInfo> joined = {};
  std::vector<RankInfo> all = {};  // set only if some ranks may have missed earlier joins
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
};

// Serialize and parse int, Status, RoundMessage, FailureReport, Generation, JoinResponse, RankInfo, and
// vectors of StatusReport and RankInfo. unpack() throws Error on malformed input.
template <class T>
std::string pack(T value);
template <class T>
T unpack(std::string_view text);

// Describes which config entries differ between which ranks. Returns nullopt if all match.
std::optional<std::string> config_mismatch(const std::vector<RankInfo>& ranks);
// Combines the rendezvous contributions into the member list. Throws Error if the configurations differ.
std::string combine_rank_infos(const std::vector<std::string>& parts);
// Returns, for example, "ranks 0, 2-5 and 7".
std::string name_of(const std::vector<int>& ranks);

}  // namespace tacit::tcp
