// Runs the tacit executable as a user would, in a scratch directory.
#pragma once

#include <string>
#include <vector>

#include "scratch_folder.h"

namespace tacit {

struct Ran {
  int code = -1;  // 128 + signal if a signal killed it
  std::string out, err;
};

// Returns whether any run below `directory` has logged metrics.
bool has_begun(const std::filesystem::path& folder);

class Program {
 public:
  // Runs to completion. If `signal` is nonzero, sends it after the first metrics are logged.
  Ran operator()(const std::vector<std::string>& words, int signal = 0) const;

  [[nodiscard]] const ScratchFolder& folder() const { return folder_; }

 private:
  ScratchFolder folder_;
};

}  // namespace tacit
