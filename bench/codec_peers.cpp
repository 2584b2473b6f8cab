#include "bench/codec_peers.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>


#include "session/draft.h"

namespace tacit::bench {


CodecPeers::CodecPeers(ConstVec x) : server_(start_baseline("codec_server.py", {})) {
  const auto known = ask("list");
  names_ = known["baselines"];
  missing_ = known["missing"];
  const auto path = folder_.path() / "x";
  write_file(path, {reinterpret_cast<const char*>(x.data()), x.size_bytes()});
  ask("load " + path.string());
  std::filesystem::remove(path);
}

std::vector<std::string> CodecPeers::of(std::string_view quantity) const {
  std::vector<std::string> found;
  for (const std::string& name : names_) {
    if (name.starts_with(fmt::format("{}/", quantity))) found.push_back(name);
  }
  return found;
}

std::string CodecPeers::tune(const std::string& peer) {
  const auto tuned = ask("tune " + peer);
  if (tuned["sweep"].empty()) return "";
  double worst_s = 0;
  for (const auto& [piece, seconds] : tuned["sweep"].items())
    worst_s = std::max(worst_s, seconds.get<double>());
  return fmt::format("in chunks of {}, the best of {} sizes (worst {:.1f} ms)", tuned["chunk"].get<long>(),
                     tuned["sweep"].size(), 1e3 * worst_s);
}

Side CodecPeers::side(const std::string& peer, const Effort& effort) {
  const double once_s = ask(fmt::format("run {} 1", peer))["seconds"];
  return [this, line = fmt::format("run {} {}", peer, repeats(once_s, effort))] {
    const auto answer = ask(line);
    return Timing{answer["seconds"], answer["cpu_s"]};
  };
}

Bytes CodecPeers::message(const std::string& peer) {
  const auto path = folder_.path() / "message";
  ask(fmt::format("save {} {}", peer, path.string()));
  const std::string contents = read_file(path);
  const ByteView bytes = std::as_bytes(std::span(contents));
  return {bytes.begin(), bytes.end()};
}

}  // namespace tacit::bench
