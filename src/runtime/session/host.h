// The machine, build and command line of a run.
#pragma once

#include <cstddef>
#include <string>

#include "backends/identity.h"

namespace tacit {

struct HostInfo {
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
HostInfo query_host_info();
// Returns the memory currently available on this machine, in bytes.
std::size_t available_memory();

// Returns the default backend for a launcher: "mpi" under mpirun or srun if built with MPI, otherwise "tcp".
std::string default_backend_for(const Identity& identity);
// Returns the default backend for this process's environment variables.
std::string default_backend();

}  // namespace tacit
