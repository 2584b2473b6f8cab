// Writes valid seed messages into one directory per fuzz target. They are regenerated for every run because
// stored seeds would be rejected at the first bytes after a format change.
#include <fmt/format.h>

#include <filesystem>
#include <fstream>

#include "backends/tcp/network/handshake.h"
#include "backends/tcp/network/messages.h"
#include "backends/tcp/network/roster.h"
#include "codec_cases.h"

namespace tacit::tcp {
namespace {

std::string_view as_text(std::span<const std::byte> bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

class Seeds {
 public:
  explicit Seeds(std::filesystem::path directory) : directory_(std::move(directory)) {
    std::filesystem::create_directories(directory_);
  }

  void write(const std::string& name, char kind, std::string_view bytes) const {
    std::ofstream(directory_ / name, std::ios::binary) << kind << bytes;
  }

 private:
  std::filesystem::path directory_;
};

void write_handshake(const Seeds& seeds) {
  Hello local;
  local.rank = 3;
  local.size = 8;
  local.host = "b";
  local.job = sha256("a job");
  const Secret none;
  ClientHandshake client(none, local);
  ServerHandshake server(none);
  (void)server.on_hello(client.hello(), local);
  (void)client.on_response(server.response());
  (void)server.on_proof(client.proof());
  seeds.write("hello", 'c', std::string(as_text(client.hello())) + std::string(as_text(client.proof())));
  const auto verdict = server.verdict(Rejection::none);
  seeds.write("answer", 'a', std::string(as_text(server.response())) + std::string(as_text(verdict)));
}

void write_control(const Seeds& seeds) {
  Status status;
  status.activity = ProcessActivity::waiting;
  status.channel = Channel::gossip;
  status.step = 17;
  status.peer = 2;
  const RankInfo member{{"b", "10.0.0.2", "eth0", 41}, 4711, {{"schedule", "every(6)"}, {"dim", "12"}}};
  RankInfo other = member;
  other.config[0].value = "every(8)";
  seeds.write("header", 'h', encode_message(MessageType::heartbeat, pack(status)));
  seeds.write("status", 's', pack(status));
  seeds.write("digest", 'd', pack(std::vector<StatusReport>{{1, 0.25, status}, {2, 0.5, status}}));
  seeds.write("part", 'p', pack(RoundMessage{1, RoundKind::rendezvous, pack(member)}));
  seeds.write("complaint", 'c', pack(FailureReport{3, "the disk is full", false, 1}));
  seeds.write("generation", 'g', pack(Generation{2, {0, 1, 3}, "rank 2 has died", {member}, {other}}));
  seeds.write("welcome", 'w', pack(JoinResponse{{member}, member.config, "runs/mine"}));
  seeds.write("bye", 'b', pack(3));
  seeds.write("introduction", 'i', pack(member));
  seeds.write("table", 't', pack(std::vector{member, other, member}));
  seeds.write("launcher", 'l', pack(LauncherMessage{LauncherMessage::Kind::call, "", 1, 2, 3}));
  seeds.write("roster", 'r', pack(Roster{"key", {.share = {"out"}}, {{1, "a", "/"}, {2, "b", "/"}}}));
  seeds.write("invitation", 'j', std::string(64, 'a') + "@[::1]:29600");
}

Bytes message_of(const CodecConfig& codec, const Layout& layout) {
  std::vector<float> v(layout.size());
  for (std::size_t i = 0; i < v.size(); ++i) v[i] = static_cast<float>(Key{1}.normal(i));
  const auto compressor = codec.make_compressor(layout);
  Bytes message;
  for (int pass = 0; pass < codec.num_passes; ++pass) {
    compressor->encode(pass, {}, {v}, message);
    if (codec.is_summable) compressor->receive_pass(pass, message);
  }
  return message;
}

// Writes one encoded vector for each codec and layout.
void write_codecs(const Seeds& seeds) {
  const auto cases = codec_cases();
  for (std::size_t c = 0; c < cases.size(); ++c) {
    const auto layouts = layout_cases(cases[c]);
    for (std::size_t l = 0; l < layouts.size(); ++l) {
      const Bytes encoded = message_of(*codecs().make(cases[c]), layouts[l]);
      seeds.write(fmt::format("{}-{}", c, l), static_cast<char>(c),
                  static_cast<char>(l) + std::string(as_text(encoded)));
    }
  }
}

}  // namespace
}  // namespace tacit::tcp

int main(int count, char** arguments) {
  if (count != 2) {
    fmt::print(stderr, "usage: fuzz_seeds DIR\n");
    return 2;
  }
  using namespace tacit::tcp;
  const std::filesystem::path directory = arguments[1];
  write_handshake(Seeds(directory / "handshake"));
  write_control(Seeds(directory / "control"));
  write_codecs(Seeds(directory / "codec"));
}
