#include "world/tcp/handshake.h"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <openssl/hmac.h>
#include <openssl/rand.h>

#include <algorithm>
#include <bit>
#include <cassert>
#include <cstring>

#include "base/error.h"

namespace tacit::tcp {
namespace {

static_assert(std::endian::native == std::endian::little, "the wire format is little-endian");

using Letters = std::array<char, 48>;

struct Name {
  std::uint64_t pid = 0, incarnation = 0;
  Letters host{}, centre{};
  std::uint64_t port = 0;  // the coordinator's port
};
static_assert(sizeof(Name) + sizeof(Hash) == proof_bytes);
static_assert(sizeof(Refusal) + sizeof(Name) + sizeof(Hash) == verdict_bytes);

// If only the preamble has arrived, the remaining fields keep their defaults.
template <class Message>
Message load(Piece came) {
  Message message;
  std::memcpy(&message, came.data(), std::min(came.size(), sizeof message));
  return message;
}

template <class Message>
void store(const Message& message, std::span<std::byte> into) {
  std::memcpy(into.data(), &message, sizeof message);
}

void store_with_nonce(const Greeting& said, std::span<std::byte> into) {
  Greeting greeting = said;
  if (RAND_bytes(reinterpret_cast<unsigned char*>(greeting.nonce.data()), sizeof greeting.nonce) != 1) {
    fail("OpenSSL cannot generate random bytes");
  }
  store(greeting, into);
}

Name name_in(const Hello& hello) {
  const auto letters = [](const std::string& text) {
    Letters all{};
    std::copy_n(text.begin(), std::min(text.size(), all.size() - 1), all.begin());
    return all;
  };
  return {hello.pid, hello.incarnation, letters(hello.host), letters(hello.centre.address),
          static_cast<std::uint64_t>(hello.centre.port)};
}

// Replaces characters that cannot occur in a host name or address.
char printable(char c) {
  const bool letter = (c >= '0' && c <= '9') || (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z');
  return letter || std::string_view(".-_:%").find(c) != std::string_view::npos ? c : '?';
}

std::string text_of(const Letters& letters) {
  std::string text(letters.begin(), std::find(letters.begin(), letters.end() - 1, '\0'));
  std::transform(text.begin(), text.end(), text.begin(), printable);
  return text;
}

}  // namespace

Hash hash_of(std::string_view text) {
  Hash hash;
  if (EVP_Digest(text.data(), text.size(), reinterpret_cast<unsigned char*>(hash.data()), nullptr,
                 EVP_sha256(), nullptr) != 1) {
    fail("OpenSSL does not provide SHA-256");
  }
  return hash;
}

Refusal Side::head(Piece came) {
  const auto head = load<Greeting>(came.first(head_bytes));
  if (head.start != Greeting{}.start) return Refusal::garbage;
  version_ = head.version;
  if (head.verdict == Refusal::job) return Refusal::job;
  if (version_ != protocol || head.verdict == Refusal::version) return Refusal::version;
  return head.verdict == Refusal::none ? Refusal::none : Refusal::garbage;
}

void Side::read_name(Piece came) {
  const Name name = load<Name>(came);
  other_.pid = name.pid;
  other_.incarnation = name.incarnation;
  other_.host = text_of(name.host);
  other_.centre = {text_of(name.centre), static_cast<int>(name.port & 0xffffU)};
}

void Side::prove(std::string_view role, std::span<std::byte> message) const {
  std::string said = "tacit handshake, ";
  said += role;
  for (const Piece part : {Piece(hello_), Piece(answer_).first(hello_bytes),
                           Piece(message).first(message.size() - sizeof(Hash))}) {
    said.append(reinterpret_cast<const char*>(part.data()), part.size());
  }
  if (HMAC(EVP_sha256(), secret_.bytes.data(), static_cast<int>(secret_.bytes.size()),
           reinterpret_cast<const unsigned char*>(said.data()), said.size(),
           reinterpret_cast<unsigned char*>(message.last(sizeof(Hash)).data()), nullptr) == nullptr) {
    fail("OpenSSL does not provide HMAC-SHA-256");
  }
}

bool Side::proves(std::string_view role, Piece came) const {
  std::array<std::byte, verdict_bytes> expected;
  const auto message = std::span(expected).first(came.size());
  std::copy(came.begin(), came.end(), message.begin());
  prove(role, message);
  return CRYPTO_memcmp(came.data(), message.data(), came.size()) == 0;
}

Caller::Caller(const Secret& secret, const Hello& mine) : Side(secret), mine_(mine) {
  store_with_nonce(mine, hello_);
}

Refusal Caller::answer(Piece came) {
  assert(came.size() == answer_bytes);
  if (const Refusal why = head(came); why != Refusal::none) return why;
  std::copy(came.begin(), came.end(), answer_.begin());
  static_cast<Greeting&>(other_) = load<Greeting>(came);
  if (other_.job != mine_.job) return Refusal::job;
  // A response that contains our own nonce is a reflection.
  const bool echo = other_.nonce == load<Greeting>(hello_).nonce;
  proved_ = !echo && proves("answerer", came.subspan(hello_bytes));
  store(name_in(proved_ ? mine_ : Hello{}), proof_);
  prove("caller", proof_);
  return proved_ ? Refusal::none : Refusal::secret;
}

Refusal Caller::verdict(Piece came) {
  assert(came.size() == verdict_bytes);
  if (!proves("verdict", came)) return Refusal::secret;
  read_name(came.subspan(sizeof(Refusal)));
  const auto verdict = load<Refusal>(came);
  return verdict == Refusal::none || verdict == Refusal::unexpected ? verdict : Refusal::garbage;
}

Refusal Answerer::hello(Piece came, const Hello& mine) {
  assert(came.size() == hello_bytes);
  if (const Refusal why = head(came); why != Refusal::none) return why;
  std::copy(came.begin(), came.end(), hello_.begin());
  static_cast<Greeting&>(other_) = load<Greeting>(came);
  if (other_.job != mine.job) return Refusal::job;
  if (other_.purpose > Purpose::look) return Refusal::garbage;
  mine_ = mine;
  store_with_nonce(mine, answer_);
  prove("answerer", std::span(answer_).subspan(hello_bytes));
  return Refusal::none;
}

Piece Answerer::refusal(Refusal why) {
  if (why != Refusal::version && why != Refusal::job) return {};
  Greeting head;
  head.verdict = why;
  store(head, answer_);
  return Piece(answer_).first(head_bytes);
}

Refusal Answerer::proof(Piece came) {
  assert(came.size() == proof_bytes);
  proved_ = proves("caller", came);
  if (!proved_) return Refusal::secret;
  read_name(came);
  return Refusal::none;
}

std::array<std::byte, verdict_bytes> Answerer::verdict(Refusal verdict) const {
  assert(proved_);
  std::array<std::byte, verdict_bytes> message;
  store(verdict, message);
  store(name_in(mine_), std::span(message).subspan(sizeof verdict));
  prove("verdict", message);
  return message;
}

}  // namespace tacit::tcp
