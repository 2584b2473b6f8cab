// A job that mpirun or srun has started: how its processes meet, share memory, fail and end.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "world/mpi/mpi_wire.h"

namespace tacit::mpi {

class Job {
 public:
  // The job of this process. It begins at the first call, and ends with the program or when that calls
  // MPI_Finalize: then this throws Error. `hosts` as for Processes, the same at each call.
  static Job& here(const std::vector<double>& hosts);
  ~Job();
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  [[nodiscard]] const Processes& processes() const { return processes_; }
  [[nodiscard]] MpiWire& wire() { return wire_; }
  // Waits end after so long without a byte, or without a sign of life. Throws Error where the job has failed.
  void limit(double timeout_s, double silence_s);

  // What each process says, by rank, once all have come.
  std::vector<std::string> gather(const std::string& text, const char* where) {
    return gather(processes_.all, text, Doing::starting, where);
  }
  // Memory for this rank's host, of which this rank gives so much. All processes ask together.
  std::unique_ptr<Window> allocate_shared(std::size_t bytes);
  // A run has begun, and may be over: then all processes have all that was sent to them.
  void begin_run();
  void end_run();
  // This process has failed: the others are told, and the job ends when the program does.
  void fail_all(const std::exception& error);

 private:
  explicit Job(const std::vector<double>& hosts);
  static int end_before_mpi(MPI_Comm self, int key, void* value, void* more);
  static void end_with_program();
  std::vector<std::string> gather(MPI_Comm all, const std::string& text, Doing doing, const char* where);
  template <class Start>
  void together(const char* where, const Start& start);
  void finish_messages();
  void part();
  [[noreturn]] void abort() const;

  const std::vector<double> hosts_;
  Processes processes_;
  StatusTable ranks_;
  MpiWire wire_;
  double timeout_s_ = 300;
  bool runs_ = false, failed_ = false;
  // Of `gather`. They stay where that fails: MPI may still write there.
  std::vector<int> sizes_, begins_;
  std::string texts_;
};

}  // namespace tacit::mpi
