// Fuzzes both sides of the handshake: all data read from a peer before it is authenticated.
#include "world/tcp/handshake.h"

#include "fuzz.h"

namespace tacit::tcp {
namespace {

constexpr int ranks = 8;

Hello hello() {
  static const Hash job = hash_of("a job");
  Hello mine;
  mine.size = ranks;
  mine.job = job;
  return mine;
}

const Secret& secret() {
  static const Secret drawn = [] {
    Secret result;
    result.bytes.fill(std::byte{0x5a});
    result.given = true;
    return result;
  }();
  return drawn;
}

// Checks that a client without the secret is never accepted.
void call(Piece said) {
  Answerer answerer(secret());
  if (said.size() < head_bytes || answerer.head(said) != Refusal::none || said.size() < hello_bytes) return;
  const Refusal why = answerer.hello(said.first(hello_bytes), hello());
  must(answerer.refusal(why).size() <= head_bytes, "a rejection is short");
  must(answerer.other().host.size() < 48, "the host name is bounded");
  said = said.subspan(hello_bytes);
  if (why != Refusal::none || said.size() < proof_bytes) return;
  must(answerer.proof(said.first(proof_bytes)) == Refusal::secret && !answerer.proved(),
       "a client without the secret is rejected");
}

void answer(Piece said) {
  Caller caller(secret(), hello());
  if (said.size() < head_bytes || caller.head(said) != Refusal::none || said.size() < answer_bytes) return;
  must(caller.answer(said.first(answer_bytes)) != Refusal::none && !caller.proved(),
       "a server without the secret is rejected");
  said = said.subspan(answer_bytes);
  if (said.size() >= verdict_bytes)
    must(caller.verdict(said.first(verdict_bytes)) == Refusal::secret, "its verdict is rejected too");
}

}  // namespace
}  // namespace tacit::tcp

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    if (text.empty()) return;
    const auto said = std::as_bytes(std::span(text.substr(1)));
    text[0] == 'a' ? tacit::tcp::answer(said) : tacit::tcp::call(said);
  });
}
