// The machine, build and command line of a run.
#pragma once

#include <cstddef>
#include <string>

#include "world/identity.h"

namespace tacit {

struct Host {
  std::string version, compiler;
  std::string processor, simd;  // simd: the widest instruction set in use
  std::string system;
  int cores = 1;  // available to this process
  std::size_t memory_bytes = 0;
  std::string huge_pages;  // "always", "madvise", "never" or "unknown"
  std::string name;
  std::string time;     // time of the query, e.g. 2026-12-17T16:02:22.125Z
  std::string command;  // this process's command line, shell-quoted
};

// Queries the system on every call.
Host this_host();
// Returns the memory currently available on this machine, in bytes.
std::size_t free_memory();

// Returns the default backend for a launcher: "mpi" under mpirun or srun if built with MPI, otherwise "tcp".
std::string world_under(const Identity& identity);
// Returns the default backend for this process's environment variables.
std::string launched_world();

}  // namespace tacit
