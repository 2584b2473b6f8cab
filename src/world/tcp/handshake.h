// How two processes prove to each other that they know the same secret and mean the same job. No socket here:
// messages of fixed sizes go in and out. docs/wire-format.md shows them byte by byte.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include "world/tcp/secret.h"

namespace tacit::tcp {

inline constexpr std::uint32_t protocol = 5;
inline constexpr std::size_t head_bytes = 16;  // the same in every version, so that versions can be told
inline constexpr std::size_t hello_bytes = 136;
inline constexpr std::size_t answer_bytes = 168;
inline constexpr std::size_t proof_bytes = 152;
inline constexpr std::size_t verdict_bytes = 156;

using Hash = std::array<std::byte, 32>;
using Piece = std::span<const std::byte>;
Hash hash_of(std::string_view text);

enum class Purpose : std::uint16_t {
  control,
  data,
  join,  // control, of a job that is under way
  look,  // whether it is; in an answer: this process does not know yet
};

enum class Refusal : std::uint32_t {
  none,
  garbage,     // not this protocol at all
  version,     // another version of it
  job,         // another job
  secret,      // another secret
  unexpected,  // proved, but not awaited now, or not by this rank
};

// How hello and answer begin, as it lies in memory and travels.
struct Greeting {
  std::array<char, 8> start = {'t', 'a', 'c', 'i', 't', '\r', '\n', '\0'};
  std::uint32_t version = protocol;
  Refusal verdict = Refusal::none;
  std::uint32_t rank = 0, size = 1;
  Purpose purpose = Purpose::control;
  std::uint16_t index = 0;  // which of several streams
  std::uint32_t nothing = 0;
  std::uint64_t epoch = 0;  // of what is played
  Hash job{}, nonce{}, facts{};
};
static_assert(sizeof(Greeting) == hello_bytes && offsetof(Greeting, rank) == head_bytes);

struct Place {
  std::string address;  // as numbers, at most 47 of them
  int port = 0;         // 0: not known

  bool operator==(const Place&) const = default;
};

// What a process says of itself, and what it wants.
struct Hello : Greeting {
  // Told only to who has proved itself.
  std::uint64_t pid = 0;
  std::uint64_t incarnation = 0;  // see Member
  std::string host;               // at most 47 letters; what is no letter of a name comes as '?'
  Place centre;                   // of a job that is under way
};

// One side. What the other says of itself is not to be trusted before `proved`.
class Side {
 public:
  [[nodiscard]] const Hello& other() const { return other_; }
  [[nodiscard]] std::uint32_t version() const { return version_; }  // that the other speaks
  [[nodiscard]] bool proved() const { return proved_; }
  // The first thing that comes from the other side.
  [[nodiscard]] Refusal head(Piece came);

 protected:
  explicit Side(const Secret& secret) : secret_(secret) {}
  void read_name(Piece came);
  // A message ends with a proof over hello, answer and what stands before it. `role` keeps one side's proof
  // from being the other's.
  void prove(std::string_view role, std::span<std::byte> message) const;
  [[nodiscard]] bool proves(std::string_view role, Piece came) const;

  const Secret& secret_;
  std::array<std::byte, hello_bytes> hello_{};
  std::array<std::byte, answer_bytes> answer_{};
  Hello other_;
  std::uint32_t version_ = 0;
  bool proved_ = false;
};

// The side that called: sends hello, reads the head of the answer and, unless that refuses, all of it, sends
// its proof, reads the verdict. A refusal ends it.
class Caller : public Side {
 public:
  Caller(const Secret& secret, const Hello& mine);
  [[nodiscard]] Piece hello() const { return hello_; }
  [[nodiscard]] Refusal answer(Piece came);
  // Sent also after another secret's answer, so that the other side learns of it, too.
  [[nodiscard]] Piece proof() const { return proof_; }
  [[nodiscard]] Refusal verdict(Piece came);

 private:
  const Hello mine_;
  std::array<std::byte, proof_bytes> proof_{};
};

// The side that was called: reads the head of a hello, then all of it, sends the answer, or its head where it
// refuses, reads the proof, sends the verdict.
class Answerer : public Side {
 public:
  explicit Answerer(const Secret& secret) : Side(secret) {}
  [[nodiscard]] Refusal hello(Piece came, const Hello& mine);
  [[nodiscard]] Piece answer() const { return answer_; }
  // What to send instead, once it has refused; nothing to those who speak another protocol.
  [[nodiscard]] Piece refusal(Refusal why);
  [[nodiscard]] Refusal proof(Piece came);
  [[nodiscard]] std::array<std::byte, verdict_bytes> verdict(Refusal verdict) const;

 private:
  Hello mine_;
};

}  // namespace tacit::tcp
