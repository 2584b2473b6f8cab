// What all parts of `--share` know about this machine. See docs/concepts/mirrors.md.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "backends/tcp/share/manifest.h"

namespace tacit::tcp {

// Receives a message for the user.
using Notify = std::function<void(const std::string&)>;

// Both may be called on any thread.
struct ShareCallbacks {
  Notify notify;
  Notify on_conflict;  // the job must not start; the message has the user's choices
};

struct ShareSettings {
  // Resolves the values of `--share` against the working directory and TACIT_MIRROR.
  explicit ShareSettings(const std::vector<std::string>& paths);

  // Returns a command that runs `tacit restore` for these paths, from any directory.
  [[nodiscard]] std::string restore_command(const std::vector<std::string>& options = {}) const;

  std::vector<std::string> paths;  // as the user has written them
  std::string names;               // of the paths, for messages
  Roots roots;
  std::vector<std::string> key;     // the roots, in the form that selects the mirror
  std::filesystem::path directory;  // the job's working directory
  std::filesystem::path mirror;
  std::string program;  // "tacit", preceded by TACIT_MIRROR if that is set
  // The command that starts the job with this machine as the first, if it is known.
  std::string launch_command;
  double settle_s = 2;   // covers the gaps between the files of a save in the background
  double poll_s = 0.25;  // between two scans, and between two requests for a new checkpoint
};

}  // namespace tacit::tcp
