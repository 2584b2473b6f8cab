// Judges when a script has finished saving. See docs/concepts/mirrors.md.
#pragma once

#include "backends/tcp/share/manifest.h"

namespace tacit::tcp {

// Has no clock or thread, and reads no file.
class SaveWatcher {
 public:
  static constexpr double settle_s = 2;  // covers the gaps between the files of a save in the background

  struct Observation {
    Manifest files;  // without logs
    bool has_writer = false;
    long steps = 0;  // of rank 0, read after the scan
    double time_s = 0;
  };

  // Returns whether the files are a complete checkpoint.
  bool observe(const Observation& now);
  // Returns the file that has changed last.
  [[nodiscard]] const Entry& last_change() const { return last_change_; }

 private:
  Observation first_;  // since which nothing has changed
  Entry last_change_;
};

}  // namespace tacit::tcp
