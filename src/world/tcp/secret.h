// The shared secret with which the processes of a job authenticate each other.
#pragma once

#include <array>
#include <cstddef>
#include <string>

#include "world/identity.h"

namespace tacit::tcp {

struct Secret {
  std::array<std::byte, 32> bytes{};
  bool given = false;  // provided by the user or launcher, so other hosts may have it too
};

// Reads 64 hexadecimal digits from TACIT_SECRET, or else from the file named by TACIT_SECRET_FILE. Throws
// Error if the value is malformed or the file is accessible to other users.
Secret find_secret(const Environment& environment);

// Like find_secret(), but falls back to a secret shared by this user's processes on this machine. Throws
// Error if its directory is not private to the user.
Secret secret_of(const Environment& environment);

// Reads up to 64 KiB from a file that is private to this user. Otherwise throws an Error that starts with
// `label`.
std::string read_private(const std::string& what, const std::string& path);

// Instructions for error messages.
inline constexpr const char* how_to_make_a_secret =
    "run `openssl rand -hex 32 > FILE && chmod 600 FILE`, copy the file to every host, and set TACIT_SECRET_FILE=FILE";

}  // namespace tacit::tcp
