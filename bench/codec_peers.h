// Client for the NumPy and PyTorch codecs in bench/baselines/codec_server.py.
#pragma once

#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

#include "bench/duel.h"
#include "bench/net/mpi_jobs.h"

#include "codec/codec.h"

namespace tacit::bench {

class CodecPeers {
 public:
  explicit CodecPeers(ConstVec x);

  // Returns the baselines that implement a case, such as "sign/tuned-numpy".
  [[nodiscard]] std::vector<std::string> of(std::string_view quantity) const;
  // Returns the reason why some baselines are unavailable, or an empty string.
  [[nodiscard]] const std::string& missing() const { return missing_; }

  // Selects the fastest chunk size and returns a summary of the sweep.
  std::string tune(const std::string& peer);
  Side side(const std::string& peer, const Effort& effort);
  Bytes message(const std::string& peer);

 private:
  nlohmann::json ask(const std::string& line) { return server_.ranks->ask(line).front(); }

  WorkFolder folder_;
  Job server_;
  std::vector<std::string> names_;
  std::string missing_;
};

}  // namespace tacit::bench
