// The shared secret with which the processes of a job authenticate each other.
#pragma once

#include <array>
#include <cstddef>

#include "backends/identity.h"

namespace tacit::tcp {

struct Secret {
  std::array<std::byte, 32> bytes{};
  bool provided = false;  // provided by the user or launcher, so other hosts may have it too
};

// Reads 64 hexadecimal digits from TACIT_SECRET, or else from the file named by TACIT_SECRET_FILE. Throws
// RuntimeError if the value is malformed or the file is accessible to other users.
Secret find_secret(const Environment& environment);

// Like find_secret(), but falls back to a secret shared by this user's processes on this machine. Throws
// RuntimeError if its directory is not private to the user.
Secret secret_or_local(const Environment& environment);

// Instructions for error messages.
inline constexpr const char* secret_hint =
    "run `openssl rand -hex 32 > FILE && chmod 600 FILE`, copy the file to every host, and set "
    "TACIT_SECRET_FILE=FILE";

}  // namespace tacit::tcp
