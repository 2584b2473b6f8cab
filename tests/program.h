// Runs the tacit executable as a user would, in a scratch directory.
#pragma once

#include <string>
#include <vector>

#include "temp_directory.h"

namespace tacit {

struct ProcessResult {
  int code = -1;  // 128 + signal if a signal killed it
  std::string out, err;
};

// Returns whether any run below `directory` has logged metrics.
bool has_logged_metrics(const std::filesystem::path& directory);

class Program {
 public:
  // Runs to completion. If `signal` is nonzero, sends it after the first metrics are logged.
  ProcessResult operator()(const std::vector<std::string>& args, int signal = 0) const;

  [[nodiscard]] const TempDirectory& directory() const { return directory_; }

 private:
  TempDirectory directory_;
};

}  // namespace tacit
