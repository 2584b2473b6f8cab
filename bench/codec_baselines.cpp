#include "bench/codec_baselines.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>

#include "session/atomic_file.h"

namespace tacit::bench {

CodecBaselines::CodecBaselines(ConstVec x) : server_(start_baseline("codec_server.py", {})) {
  const auto known = request("list");
  names_ = known["baselines"];
  missing_ = known["missing"];
  const auto path = directory_.path() / "x";
  write_file(path, {reinterpret_cast<const char*>(x.data()), x.size_bytes()});
  request("load " + path.string());
  std::filesystem::remove(path);
}

std::vector<std::string> CodecBaselines::names_for(std::string_view case_name) const {
  std::vector<std::string> found;
  for (const std::string& name : names_) {
    if (name.starts_with(fmt::format("{}/", case_name))) found.push_back(name);
  }
  return found;
}

std::string CodecBaselines::tune(const std::string& baseline) {
  const auto tuned = request("tune " + baseline);
  if (tuned["sweep"].empty()) return "";
  double worst_s = 0;
  for (const auto& [piece, seconds] : tuned["sweep"].items())
    worst_s = std::max(worst_s, seconds.get<double>());
  return fmt::format("in chunks of {}, the best of {} sizes (worst {:.1f} ms)", tuned["chunk"].get<long>(),
                     tuned["sweep"].size(), 1e3 * worst_s);
}

Side CodecBaselines::side(const std::string& baseline, const MeasureOptions& effort) {
  const double once_s = request(fmt::format("run {} 1", baseline))["seconds"];
  return [this, line = fmt::format("run {} {}", baseline, repeats(once_s, effort))] {
    const auto reply = request(line);
    return Timing{reply["seconds"], reply["cpu_s"]};
  };
}

Bytes CodecBaselines::message(const std::string& baseline) {
  const auto path = directory_.path() / "message";
  request(fmt::format("save {} {}", baseline, path.string()));
  const std::string contents = read_file(path);
  const ByteView bytes = std::as_bytes(std::span(contents));
  return {bytes.begin(), bytes.end()};
}

}  // namespace tacit::bench
