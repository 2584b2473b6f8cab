#include "world/tcp/handshake.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

#include "tcp_ranks.h"

namespace tacit::tcp::test::handshake_test {
namespace {

using Bytes = std::vector<std::byte>;

Secret secret_of(const std::string& digits) {
  return find_secret(only({{"TACIT_SECRET", digits}}));
}

Hello hello_of(std::uint32_t rank, const std::string& job = "a job") {
  Hello hello;
  hello.rank = rank;
  hello.size = 4;
  hello.epoch = 7;
  hello.pid = 41;
  hello.incarnation = 0x0123456789abcdef;
  hello.host = "b";
  hello.job = hash_of(job);
  hello.facts = hash_of("facts");
  return hello;
}

Bytes bytes(Piece piece) {
  return {piece.begin(), piece.end()};
}

// Runs a handshake between a client and a server. `tamper` may modify each message in transit.
struct Talk {
  using Change = std::function<void(int message, Bytes& bytes)>;

  Talk(const Secret& his, const Secret& mine, Change altered = {})
      : caller(his, hello_of(3)), answerer(mine), change(std::move(altered)) {}

  // Returns the results of the client and the server.
  std::pair<Refusal, Refusal> run(const Hello& mine) {
    const Bytes hello = sent(0, caller.hello());
    Refusal there = answerer.head(hello);
    if (there == Refusal::none) there = answerer.hello(hello, mine);
    if (there != Refusal::none) {
      const Bytes no = bytes(answerer.refusal(there));
      return {no.empty() ? Refusal::garbage : caller.head(no), there};
    }
    const Bytes answer = sent(1, answerer.answer());
    Refusal here = caller.head(answer);
    if (here == Refusal::none) here = caller.answer(answer);
    if (here != Refusal::none && here != Refusal::secret) return {here, Refusal::garbage};
    there = answerer.proof(sent(2, caller.proof()));
    if (here != Refusal::none || there != Refusal::none) return {here, there};
    here = caller.verdict(sent(3, answerer.verdict(Refusal::none)));
    return {here, there};
  }

  Bytes sent(int message, Piece piece) {
    said.push_back(bytes(piece));
    Bytes result = said.back();
    if (change) change(message, result);
    return result;
  }

  Caller caller;
  Answerer answerer;
  Change change;
  std::vector<Bytes> said;
};

using Ends = std::pair<Refusal, Refusal>;
constexpr Ends both_agree = {Refusal::none, Refusal::none};

TEST(Handshake, AuthenticatesBothSides) {
  const Secret secret = secret_of(some_secret);
  Talk talk(secret, secret);
  EXPECT_EQ(talk.run(hello_of(1)), both_agree);
  EXPECT_TRUE(talk.caller.proved());
  EXPECT_TRUE(talk.answerer.proved());
  EXPECT_EQ(talk.answerer.other().rank, 3U);
  EXPECT_EQ(talk.answerer.other().host, "b");
  EXPECT_EQ(talk.answerer.other().pid, 41U);
  EXPECT_EQ(talk.answerer.other().incarnation, 0x0123456789abcdefU);
  EXPECT_EQ(talk.answerer.other().epoch, 7U);
  EXPECT_EQ(talk.caller.other().rank, 1U);
}

TEST(Handshake, SucceedsIfNeitherSideHasASecret) {
  const Secret none;
  EXPECT_EQ(Talk(none, none).run(hello_of(1)), both_agree);
}

TEST(Handshake, UsesFixedSizeMessages) {
  const Secret secret = secret_of(some_secret);
  Talk talk(secret, secret);
  talk.run(hello_of(1));
  ASSERT_EQ(talk.said.size(), 4U);
  EXPECT_EQ(talk.said[0].size(), hello_bytes);
  EXPECT_EQ(talk.said[1].size(), answer_bytes);
  EXPECT_EQ(talk.said[2].size(), proof_bytes);
  EXPECT_EQ(talk.said[3].size(), verdict_bytes);
}

TEST(Handshake, BothSidesRejectADifferentSecret) {
  const Secret one = secret_of(some_secret), other = secret_of(other_secret), none;
  EXPECT_EQ(Talk(one, other).run(hello_of(1)), Ends(Refusal::secret, Refusal::secret));
  EXPECT_EQ(Talk(one, none).run(hello_of(1)), Ends(Refusal::secret, Refusal::secret));
  EXPECT_EQ(Talk(none, one).run(hello_of(1)), Ends(Refusal::secret, Refusal::secret));
}

TEST(Handshake, RejectsADifferentJobBeforeAuthentication) {
  const Secret secret = secret_of(some_secret);
  Talk talk(secret, secret);
  EXPECT_EQ(talk.run(hello_of(1, "another job")), Ends(Refusal::job, Refusal::job));
  EXPECT_FALSE(talk.answerer.proved());
}

TEST(Handshake, RejectsAndReportsADifferentVersion) {
  const Secret secret = secret_of(some_secret);
  Talk talk(secret, secret, [](int message, Bytes& said) {
    if (message == 0) said[8] = std::byte{9};
  });
  EXPECT_EQ(talk.run(hello_of(1)), Ends(Refusal::version, Refusal::version));
  EXPECT_EQ(talk.answerer.version(), 9U);
  EXPECT_EQ(talk.caller.version(), protocol);
}

TEST(Handshake, RejectsOtherProtocols) {
  const Secret secret;
  for (const char* start : {"GET / HTTP/1.1\r\n", "SSH-2.0-OpenSSH_9.2p1", "tacit\r\n?????????"}) {
    Answerer answerer(secret);
    EXPECT_EQ(answerer.head(std::as_bytes(std::span(start, head_bytes))), Refusal::garbage);
    EXPECT_TRUE(answerer.refusal(Refusal::garbage).empty());
    Caller caller(secret, hello_of(3));
    EXPECT_EQ(caller.head(std::as_bytes(std::span(start, head_bytes))), Refusal::garbage);
  }
}

// Every byte of every message is either covered by an HMAC or part of one.
TEST(Handshake, DetectsAnyModifiedByte) {
  const Secret secret = secret_of(some_secret);
  const std::size_t sizes[] = {hello_bytes, answer_bytes, proof_bytes, verdict_bytes};
  for (int message = 0; message < 4; ++message) {
    for (std::size_t at = 0; at < sizes[message]; ++at) {
      Talk talk(secret, secret, [&](int which, Bytes& said) {
        if (which == message) said[at] ^= std::byte{1};
      });
      EXPECT_NE(talk.run(hello_of(1)), both_agree) << "byte " << at << " of message " << message;
    }
  }
}

TEST(Handshake, RejectsAReplayedClient) {
  const Secret secret = secret_of(some_secret);
  Talk first(secret, secret);
  ASSERT_EQ(first.run(hello_of(1)), both_agree);
  Talk again(secret, secret, [&](int message, Bytes& said) {
    if (message == 0 || message == 2) said = first.said[static_cast<std::size_t>(message)];
  });
  EXPECT_EQ(again.run(hello_of(1)).second, Refusal::secret);
}

TEST(Handshake, RejectsAReplayedServer) {
  const Secret secret = secret_of(some_secret);
  Talk first(secret, secret);
  ASSERT_EQ(first.run(hello_of(1)), both_agree);
  Talk again(secret, secret, [&](int message, Bytes& said) {
    if (message == 1 || message == 3) said = first.said[static_cast<std::size_t>(message)];
  });
  EXPECT_EQ(again.run(hello_of(1)).first, Refusal::secret);
}

// An attacker without the secret echoes the client's hello, or replays the server's own proof to it.
TEST(Handshake, RejectsReflectionAttack) {
  const Secret secret = secret_of(some_secret);
  Caller caller(secret, hello_of(3));
  Bytes echo = bytes(caller.hello());
  echo.resize(answer_bytes);
  EXPECT_EQ(caller.answer(echo), Refusal::secret);

  Answerer answerer(secret);
  ASSERT_EQ(answerer.hello(caller.hello(), hello_of(1)), Refusal::none);
  Bytes own = bytes(answerer.answer().subspan(hello_bytes));
  own.resize(proof_bytes);
  EXPECT_EQ(answerer.proof(own), Refusal::secret);
}

TEST(Handshake, RejectsAForgedVerdict) {
  const Secret secret = secret_of(some_secret);
  Talk talk(secret, secret);
  ASSERT_EQ(talk.answerer.hello(talk.caller.hello(), hello_of(1)), Refusal::none);
  ASSERT_EQ(talk.caller.answer(talk.answerer.answer()), Refusal::none);
  ASSERT_EQ(talk.answerer.proof(talk.caller.proof()), Refusal::none);
  auto no = talk.answerer.verdict(Refusal::unexpected);
  EXPECT_EQ(talk.caller.verdict(no), Refusal::unexpected);
  no[0] = std::byte{0};
  EXPECT_EQ(talk.caller.verdict(no), Refusal::secret);
}

TEST(Handshake, RevealsItsIdentityOnlyToAuthenticatedPeers) {
  const std::string name = "b" + std::string(47, '\0');
  const auto told = [&](const Secret& his, const Secret& mine) {
    Talk talk(his, mine);
    talk.run(hello_of(1));
    std::vector<bool> in;
    const auto bytes = std::as_bytes(std::span(name));
    for (const Bytes& one : talk.said) {
      in.push_back(std::search(one.begin(), one.end(), bytes.begin(), bytes.end()) != one.end());
    }
    return in;
  };
  const Secret secret = secret_of(some_secret);
  EXPECT_EQ(told(secret, secret), (std::vector{false, false, true, true}));
  EXPECT_EQ(told(secret, secret_of(other_secret)), (std::vector{false, false, false}));
}

TEST(Handshake, SanitizesHostNames) {
  const Secret secret;
  Hello odd = hello_of(3);
  odd.host = "a\x1b[31m b/" + std::string(100, 'x');
  Caller caller(secret, odd);
  Answerer answerer(secret);
  ASSERT_EQ(answerer.hello(caller.hello(), hello_of(1)), Refusal::none);
  ASSERT_EQ(caller.answer(answerer.answer()), Refusal::none);
  ASSERT_EQ(answerer.proof(caller.proof()), Refusal::none);
  EXPECT_EQ(answerer.other().host, "a??31m?b?" + std::string(38, 'x'));
}

}  // namespace
}  // namespace tacit::tcp::test::handshake_test
