// What a stranger may say at a port of a job, or answer where a process calls: all that is read of somebody
// who has not proved to know the secret.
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

// Nobody who does not know the secret gets in.
void call(Piece said) {
  Answerer answerer(secret());
  if (said.size() < head_bytes || answerer.head(said) != Refusal::none || said.size() < hello_bytes) return;
  const Refusal why = answerer.hello(said.first(hello_bytes), hello());
  must(answerer.refusal(why).size() <= head_bytes, "a refusal is short");
  must(answerer.other().host.size() < 48, "a host's name is short");
  said = said.subspan(hello_bytes);
  if (why != Refusal::none || said.size() < proof_bytes) return;
  must(answerer.proof(said.first(proof_bytes)) == Refusal::secret && !answerer.proved(),
       "a stranger proves nothing");
}

void answer(Piece said) {
  Caller caller(secret(), hello());
  if (said.size() < head_bytes || caller.head(said) != Refusal::none || said.size() < answer_bytes) return;
  must(caller.answer(said.first(answer_bytes)) != Refusal::none && !caller.proved(),
       "a stranger proves nothing");
  said = said.subspan(answer_bytes);
  if (said.size() >= verdict_bytes)
    must(caller.verdict(said.first(verdict_bytes)) == Refusal::secret, "nor later");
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
