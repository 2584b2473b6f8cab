// Client for the NumPy and PyTorch codecs in bench/baselines/codec_server.py.
#pragma once

#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

#include "algorithms/compression/codec.h"
#include "bench/net/local_jobs.h"
#include "bench/paired.h"

namespace tacit::bench {

class CodecBaselines {
 public:
  explicit CodecBaselines(ConstVec x);

  // Returns the baselines that implement a case, such as "sign/tuned-numpy".
  [[nodiscard]] std::vector<std::string> names_for(std::string_view case_name) const;
  // Returns the reason why some baselines are unavailable, or an empty string.
  [[nodiscard]] const std::string& missing() const { return missing_; }

  // Selects the fastest chunk size and returns a summary of the sweep.
  std::string tune(const std::string& baseline);
  Side side(const std::string& baseline, const MeasureOptions& effort);
  Bytes message(const std::string& baseline);

 private:
  nlohmann::json request(const std::string& line) { return server_.ranks->request(line).front(); }

  TempDirectory directory_;
  Job server_;
  std::vector<std::string> names_;
  std::string missing_;
};

}  // namespace tacit::bench
