// The mutual authentication handshake, which proves that two processes share a secret and a job. It consumes
// and produces fixed-size messages and does no I/O. See docs/reference/wire-format.md.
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
inline constexpr std::size_t head_bytes = 16;  // fixed across versions, so that a mismatch can be detected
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
  join,  // a control connection to a running job
  look,  // asks whether the job is running; in a response, the server does not know yet
};

enum class Refusal : std::uint32_t {
  none,
  garbage,     // not this protocol
  version,     // different protocol version
  job,         // different job
  secret,      // different secret
  unexpected,  // authenticated, but not expected now or by this rank
};

// The common prefix of the hello and its response. Its memory layout is the wire format.
struct Greeting {
  std::array<char, 8> start = {'t', 'a', 'c', 'i', 't', '\r', '\n', '\0'};
  std::uint32_t version = protocol;
  Refusal verdict = Refusal::none;
  std::uint32_t rank = 0, size = 1;
  Purpose purpose = Purpose::control;
  std::uint16_t index = 0;  // stream index
  std::uint32_t nothing = 0;
  std::uint64_t epoch = 0;  // identifies the run
  Hash job{}, nonce{}, facts{};
};
static_assert(sizeof(Greeting) == hello_bytes && offsetof(Greeting, rank) == head_bytes);

struct Place {
  std::string address;  // numeric, at most 47 characters
  int port = 0;         // 0 if unknown

  bool operator==(const Place&) const = default;
};

// A process's identity and the purpose of its connection.
struct Hello : Greeting {
  // These fields are sent only to an authenticated peer.
  std::uint64_t pid = 0;
  std::uint64_t incarnation = 0;  // see Member
  std::string host;               // at most 47 characters; invalid ones are received as '?'
  Place centre;                   // set if the job is running
};

// State shared by both sides of the handshake. peer() must not be trusted until authenticated() is true.
class Side {
 public:
  [[nodiscard]] const Hello& other() const { return other_; }
  [[nodiscard]] std::uint32_t version() const { return version_; }  // the peer's protocol version
  [[nodiscard]] bool proved() const { return proved_; }
  // Checks the preamble of the peer's first message.
  [[nodiscard]] Refusal head(Piece came);

 protected:
  explicit Side(const Secret& secret) : secret_(secret) {}
  void read_name(Piece came);
  // Ends `message` with an HMAC over the hello, the response and the preceding bytes of `message`. `role`
  // prevents one side's proof from being replayed as the other's.
  void prove(std::string_view role, std::span<std::byte> message) const;
  [[nodiscard]] bool proves(std::string_view role, Piece came) const;

  const Secret& secret_;
  std::array<std::byte, hello_bytes> hello_{};
  std::array<std::byte, answer_bytes> answer_{};
  Hello other_;
  std::uint32_t version_ = 0;
  bool proved_ = false;
};

// The client side. It sends the hello, reads the response (preamble first), sends its proof and reads the
// verdict. A rejection ends the handshake.
class Caller : public Side {
 public:
  Caller(const Secret& secret, const Hello& mine);
  [[nodiscard]] Piece hello() const { return hello_; }
  [[nodiscard]] Refusal answer(Piece came);
  // Sent even after a secret mismatch, so that the server detects the mismatch too.
  [[nodiscard]] Piece proof() const { return proof_; }
  [[nodiscard]] Refusal verdict(Piece came);

 private:
  const Hello mine_;
  std::array<std::byte, proof_bytes> proof_{};
};

// The server side. It reads the hello (preamble first), sends the response (only a preamble if it rejects),
// reads the proof and sends the verdict.
class Answerer : public Side {
 public:
  explicit Answerer(const Secret& secret) : Side(secret) {}
  [[nodiscard]] Refusal hello(Piece came, const Hello& mine);
  [[nodiscard]] Piece answer() const { return answer_; }
  // Returns the message to send after a rejection. It is empty for a client that uses another protocol.
  [[nodiscard]] Piece refusal(Refusal why);
  [[nodiscard]] Refusal proof(Piece came);
  [[nodiscard]] std::array<std::byte, verdict_bytes> verdict(Refusal verdict) const;

 private:
  Hello mine_;
};

}  // namespace tacit::tcp
