// Writes valid seed messages into one directory per fuzz target. They are regenerated for every run because
// stored seeds would be rejected at the first bytes after a format change.
#include <fmt/format.h>

#include <filesystem>
#include <fstream>

#include "codec_cases.h"
#include "world/tcp/handshake.h"
#include "world/tcp/messages.h"

namespace tacit::tcp {
namespace {

std::string_view letters(std::span<const std::byte> bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

class Seeds {
 public:
  explicit Seeds(std::filesystem::path folder) : folder_(std::move(folder)) {
    std::filesystem::create_directories(folder_);
  }

  void write(const std::string& name, char kind, std::string_view bytes) const {
    std::ofstream(folder_ / name, std::ios::binary) << kind << bytes;
  }

 private:
  std::filesystem::path folder_;
};

void write_handshake(const Seeds& seeds) {
  Hello mine;
  mine.rank = 3;
  mine.size = 8;
  mine.host = "b";
  mine.job = hash_of("a job");
  const Secret none;
  Caller caller(none, mine);
  Answerer answerer(none);
  (void)answerer.hello(caller.hello(), mine);
  (void)caller.answer(answerer.answer());
  (void)answerer.proof(caller.proof());
  seeds.write("hello", 'c', std::string(letters(caller.hello())) + std::string(letters(caller.proof())));
  const auto verdict = answerer.verdict(Refusal::none);
  seeds.write("answer", 'a', std::string(letters(answerer.answer())) + std::string(letters(verdict)));
}

void write_control(const Seeds& seeds) {
  Status status;
  status.doing = Doing::waiting;
  status.channel = Channel::gossip;
  status.step = 17;
  status.peer = 2;
  const Introduction one{{"b", "10.0.0.2", "eth0", 41}, 4711, {{"schedule", "every(6)"}, {"dim", "12"}}};
  Introduction other = one;
  other.facts[0].text = "every(8)";
  seeds.write("header", 'h', message(MessageType::beat, pack(status)));
  seeds.write("status", 's', pack(status));
  seeds.write("digest", 'd', pack(std::vector<Heard>{{1, 0.25, status}, {2, 0.5, status}}));
  seeds.write("part", 'p', pack(Part{1, Cause::meet, pack(one)}));
  seeds.write("complaint", 'c', pack(Complaint{3, "the disk is full", false, 1}));
  seeds.write("generation", 'g', pack(Generation{2, {0, 1, 3}, "rank 2 has died", {one}, {other}}));
  seeds.write("welcome", 'w', pack(Welcome{{one}, one.facts, "runs/mine"}));
  seeds.write("bye", 'b', pack(3));
  seeds.write("introduction", 'i', pack(one));
  seeds.write("table", 't', pack(std::vector{one, other, one}));
}

Bytes message_of(const Codec& codec, const Layout& layout) {
  std::vector<float> v(layout.size());
  for (std::size_t i = 0; i < v.size(); ++i) v[i] = static_cast<float>(Key{1}.normal(i));
  const auto coder = codec.start(layout);
  Bytes message;
  for (int pass = 0; pass < codec.passes(); ++pass) {
    coder->write(pass, {}, {v}, message);
    if (codec.summable()) coder->heard(pass, message);
  }
  return message;
}

// Writes one encoded vector for each codec and layout.
void write_codecs(const Seeds& seeds) {
  const auto cases = codec_cases();
  const auto layouts = layout_cases();
  for (std::size_t c = 0; c < cases.size(); ++c) {
    for (std::size_t l = 0; l < layouts.size(); ++l) {
      const Bytes said = message_of(*codecs().make(cases[c]), layouts[l]);
      seeds.write(fmt::format("{}-{}", c, l), static_cast<char>(c),
                  static_cast<char>(l) + std::string(letters(said)));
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
  const std::filesystem::path folder = arguments[1];
  write_handshake(Seeds(folder / "handshake"));
  write_control(Seeds(folder / "control"));
  write_codecs(Seeds(folder / "codec"));
}
