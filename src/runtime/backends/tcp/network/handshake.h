// The mutual authentication handshake, which proves that two processes share a secret and a job. It consumes
// and produces fixed-size messages and does no I/O. See docs/reference/wire-format.md.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include "backends/tcp/network/secret.h"

namespace tacit::tcp {

inline constexpr std::uint32_t protocol_version = 40;
inline constexpr std::size_t preamble_bytes = 16;  // the same in all versions, to detect a mismatch
inline constexpr std::size_t hello_bytes = 136;
inline constexpr std::size_t response_bytes = 168;
inline constexpr std::size_t proof_bytes = 152;
inline constexpr std::size_t verdict_bytes = 156;

using Hash = std::array<std::byte, 32>;
using ByteSpan = std::span<const std::byte>;
Hash sha256(std::string_view text);

enum class ConnectionKind : std::uint16_t {
  control,
  data,
  join,      // a control connection to a running job
  probe,     // asks whether the job is running; in a response, the server does not know yet
  channel,   // a named connection between two ranks; see Channels
  store,     // to the store on rank 0; see StorePort
  launcher,  // from a machine's gateway to the first machine's Registrar
  forward,   // between two gateways; a Route follows
  share,     // from a machine's ShareClient to the first machine's ShareServer
};

enum class Rejection : std::uint32_t {
  none,
  garbage,     // not this protocol
  version,     // different protocol version
  job,         // different job
  secret,      // different secret
  unexpected,  // authenticated, but not expected now or by this rank
};

// The common prefix of the hello and its response. Its memory layout is the wire format.
struct HelloHeader {
  std::array<char, 8> magic = {'t', 'a', 'c', 'i', 't', '\r', '\n', '\0'};
  std::uint32_t version = protocol_version;
  Rejection verdict = Rejection::none;
  std::uint32_t rank = 0, size = 1;
  ConnectionKind purpose = ConnectionKind::control;
  std::uint16_t index = 0;  // stream index
  std::uint32_t reserved = 0;
  std::uint64_t epoch = 0;  // numbers the runs on data connections; otherwise the generation
  Hash job{}, nonce{}, config_hash{};
};
static_assert(sizeof(HelloHeader) == hello_bytes && offsetof(HelloHeader, rank) == preamble_bytes);

struct Endpoint {
  std::string address;  // numeric, at most 47 characters
  int port = 0;         // 0 if unknown

  bool operator==(const Endpoint&) const = default;
};

// A process's identity and the purpose of its connection.
struct Hello : HelloHeader {
  // These fields are sent only to an authenticated peer.
  std::uint64_t pid = 0;
  std::uint64_t incarnation = 0;  // see Member
  std::string host;               // at most 47 characters; invalid ones are received as '?'
  Endpoint coordinator;           // its port is set if the job is running
};

// State shared by both sides of the handshake. peer() must not be trusted until authenticated() is true.
class Handshake {
 public:
  [[nodiscard]] const Hello& peer() const { return peer_; }
  [[nodiscard]] std::uint32_t version() const { return version_; }  // the peer's protocol version
  [[nodiscard]] bool authenticated() const { return authenticated_; }
  // Checks the preamble of the peer's first message.
  [[nodiscard]] Rejection on_preamble(ByteSpan received);

 protected:
  explicit Handshake(const Secret& secret) : secret_(secret) {}
  void read_identity(ByteSpan received);
  // Ends `message` with an HMAC over the hello, the response and the preceding bytes of `message`. `role`
  // prevents one side's proof from being replayed as the other's.
  void sign(std::string_view role, std::span<std::byte> message) const;
  [[nodiscard]] bool verify(std::string_view role, ByteSpan received) const;

  const Secret& secret_;
  std::array<std::byte, hello_bytes> hello_{};
  std::array<std::byte, response_bytes> response_{};
  Hello local_, peer_;
  std::uint32_t version_ = 0;
  bool authenticated_ = false;
};

// The client side. It sends the hello, reads the response (preamble first), sends its proof and reads the
// verdict. A rejection ends the handshake.
class ClientHandshake : public Handshake {
 public:
  ClientHandshake(const Secret& secret, const Hello& local);
  [[nodiscard]] ByteSpan hello() const { return hello_; }
  [[nodiscard]] Rejection on_response(ByteSpan received);
  // Sent even after a secret mismatch, so that the server detects the mismatch too.
  [[nodiscard]] ByteSpan proof() const { return proof_; }
  [[nodiscard]] Rejection on_verdict(ByteSpan received);

 private:
  std::array<std::byte, proof_bytes> proof_{};
};

// The server side. It reads the hello (preamble first), sends the response (only a preamble if it rejects),
// reads the proof and sends the verdict.
class ServerHandshake : public Handshake {
 public:
  explicit ServerHandshake(const Secret& secret) : Handshake(secret) {}
  [[nodiscard]] Rejection on_hello(ByteSpan received, const Hello& local);
  [[nodiscard]] ByteSpan response() const { return response_; }
  // Returns the message to send after a rejection. It is empty for a client that uses another protocol.
  [[nodiscard]] ByteSpan rejection(Rejection reason);
  [[nodiscard]] Rejection on_proof(ByteSpan received);
  [[nodiscard]] std::array<std::byte, verdict_bytes> verdict(Rejection result) const;
};

}  // namespace tacit::tcp
