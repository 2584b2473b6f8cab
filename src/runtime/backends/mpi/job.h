// Rendezvous, shared memory, failure handling and shutdown of a job started by mpirun or srun.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "backends/mpi/mpi_transport.h"

namespace tacit::mpi {

class MpiJob {
 public:
  // Returns the job of this process, creating it on first use. The job ends at exit or at MPI_Finalize, after
  // which this throws RuntimeError. `hosts` is passed to Processes and must be the same in every call.
  static MpiJob& instance(const std::vector<double>& hosts);
  ~MpiJob();

  [[nodiscard]] const Processes& processes() const { return processes_; }
  [[nodiscard]] MpiTransport& transport() { return transport_; }
  // Sets how long a wait may last without data and without a heartbeat. Throws RuntimeError if the job has
  // failed.
  void set_timeouts(double timeout_s, double heartbeat_timeout_s);

  // Returns the `text` of every rank, in rank order. Collective.
  std::vector<std::string> all_gather(const std::string& text, const char* stage) {
    return all_gather(processes_.all, text, ProcessActivity::starting, stage);
  }
  // Allocates memory shared within a host, to which this rank contributes `bytes` bytes. Collective.
  std::unique_ptr<Window> allocate_shared(std::size_t bytes);
  // Mark the start and end of a run. After end_run(), all sent messages have been delivered.
  void begin_run();
  void end_run();
  // Reports a failure of this process to the other ranks. The job aborts when the process exits.
  void fail_all(const std::exception& error);

 private:
  explicit MpiJob(const std::vector<double>& hosts);
  static int on_finalize(MPI_Comm self, int key, void* value, void* extra_state);
  static void on_exit();
  std::vector<std::string> all_gather(MPI_Comm comm, const std::string& text, ProcessActivity activity,
                                      const char* stage);
  void run_collective(const char* stage, const std::function<int(MPI_Request*)>& start);
  void flush();
  [[noreturn]] void abort() const;

  const std::vector<double> hosts_;
  Processes processes_;
  StatusTable status_table_;
  MpiTransport transport_;
  double timeout_s_ = 300;
  bool running_ = false, failed_ = false;
  // Buffers of all_gather(). They are members because MPI may still write to them after a failure.
  std::vector<int> sizes_, offsets_;
  std::string texts_;
};

}  // namespace tacit::mpi
