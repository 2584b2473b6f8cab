// What processes say on the connection between a rank and the centre of the star, and how it is
// written down: docs/wire-format.md shows it byte by byte.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/error.h"
#include "world/status.h"
#include "world/world.h"

namespace tacit::tcp {

enum class MessageType : std::uint32_t {
  beat = 1,  // a Status: this process lives
  digest,    // from the centre: everybody's, as Heard
  part,      // what a rank says in a round
  whole,     // from the centre: what comes of it, a Part too
  failed,    // the job has failed, a Complaint; to the centre: in the eyes of this rank
  bye,       // nothing follows; who is followed instead, if anybody
  members,   // from the centre: some have gone or come, a Generation
};

struct MessageHeader {
  MessageType type;
  std::uint32_t length, checksum;  // of header and text
};
inline constexpr std::size_t message_header_bytes = 12;

// The longest text of that type, in bytes; to be asked before memory is taken for it.
std::size_t longest(MessageType type);
// Throws Error where these are not the bytes of a header, or it is longer than such a message may be.
MessageHeader read_message_header(std::span<const std::byte> from);
// Of the header as it came, and the text.
std::uint32_t checksum(std::span<const std::byte> header, std::string_view text);
// A message with its header, to be sent.
std::string message(MessageType type, std::string_view text);

// What a round is for.
enum class Cause : std::uint8_t { meet, share, begin, finish };
std::string_view name_of(Cause cause);  // "to meet"

// What a rank says in a round, and in the same form what comes of it.
struct Part {
  std::uint64_t round = 0;
  Cause cause = Cause::meet;
  std::string text;
};

// That a process thinks the job has failed.
struct Complaint {
  int culprit = 0;
  std::string what;
  bool certain = false;    // there is nothing to hear from the culprit any more
  std::uint32_t play = 0;  // in which it was found
  ErrorKind kind = ErrorKind::peer_lost;
};

struct Heard {
  int rank = 0;
  double age_s = 0;
  Status status;
};

// A process as it introduces itself.
struct Introduction {
  Member member;
  std::uint16_t port = 0;  // where it is called
  std::vector<Fact> facts;
  int rank = 0;
};

// Who are members from now on.
struct Generation {
  std::uint32_t number = 1;
  std::vector<int>
      members;      // as the launcher numbers them, those who came first before others; one is the centre
  std::string why;  // it is not the one before
  std::vector<Introduction> joined = {};
  std::vector<Introduction> all = {};  // where some may have missed who had joined before; else nothing
};
// Plays, and rounds of all members, are numbered anew in each.
constexpr std::uint32_t plays_before(std::uint32_t generation) {
  return (generation - 1) << 16;
}
constexpr std::uint64_t rounds_before(std::uint32_t generation) {
  return static_cast<std::uint64_t>(generation - 1) << 32;
}

// What a process is told of the job that it joins.
struct Welcome {
  std::vector<Introduction> all;  // as the launcher numbers them
  std::vector<Fact> facts;        // that they hold alike
  std::string shared;             // what rank 0 said to all last
};

// Of int, Status, Part, Complaint, Generation, Welcome, Introduction and vectors of Heard and Introduction.
// They are inverse to each other; `unpack` throws Error where the text is none of that type.
template <class T>
std::string pack(T value);
template <class T>
T unpack(std::string_view text);

// In what facts the ranks differ, in words that name the fact and the ranks; nothing if in none.
std::optional<std::string> difference(const std::vector<Introduction>& ranks);
// What the centre makes of all introductions: all members. Throws Error where they hold different facts.
std::string introduce_all(const std::vector<std::string>& parts);
// "ranks 0, 2-5 and 7".
std::string name_of(const std::vector<int>& ranks);

}  // namespace tacit::tcp
