#include "backends/mpi/job.h"

#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <exception>
#include <numeric>
#include <thread>
#include <utility>

#include "base/error.h"

namespace tacit::mpi {
namespace {

constexpr int exit_code = 2;
constexpr std::chrono::seconds abort_delay{2};  // for other failing ranks, and again for MPI_Abort

MpiJob* current_job = nullptr;
bool exiting = false;

}  // namespace

MpiJob& MpiJob::instance(const std::vector<double>& hosts) {
  if (current_job == nullptr) {
    current_job = new MpiJob(hosts);
    [[maybe_unused]] static const int once = std::atexit(on_exit);
  }
  if (current_job->hosts_ != hosts) fail("mpi: `hosts` must be the same for all backends in a process");
  return *current_job;
}

MpiJob::MpiJob(const std::vector<double>& hosts)
    : hosts_(hosts), processes_(hosts), status_table_(processes_), transport_(processes_, status_table_) {
  // MPI_Finalize deletes the attributes of MPI_COMM_SELF first.
  const RecursiveLock lock(processes_.mpi_mutex);
  int key = MPI_KEYVAL_INVALID;
  check(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, on_finalize, &key, nullptr), "MPI_Comm_create_keyval");
  check(MPI_Comm_set_attr(MPI_COMM_SELF, key, nullptr), "MPI_Comm_set_attr");
}

// No MPI call is allowed after this callback returns.
int MpiJob::on_finalize(MPI_Comm /*self*/, int /*key*/, void* /*value*/, void* /*extra_state*/) {
  MpiJob* const job = std::exchange(current_job, nullptr);
  if (job != nullptr && job->running_ && !exiting) {
    const std::string message = "MPI_Finalize was called during a session; end the session first";
    fmt::print(stderr, "tacit: mpi: {}\n", message);
    job->fail_all(RuntimeError(message));
  }
  delete job;
  return MPI_SUCCESS;
}

void MpiJob::on_exit() {
  if (current_job == nullptr) return;
  const Processes& processes = current_job->processes_;
  // A forked child is not part of the job.
  if (processes.members[static_cast<std::size_t>(processes.rank)].pid != getpid()) return;
  exiting = true;
  if (processes.owns_mpi) {
    MPI_Finalize();  // calls on_finalize() first
  } else {
    on_finalize(MPI_COMM_NULL, 0, nullptr, nullptr);
  }
}

void MpiJob::set_timeouts(double timeout_s, double heartbeat_timeout_s) {
  if (failed_) fail("mpi: the job has already failed; restart it");
  timeout_s_ = timeout_s;
  transport_.set_heartbeat_timeout(heartbeat_timeout_s);
}

// Starts a nonblocking collective and waits for it to complete.
void MpiJob::run_collective(const char* stage, const std::function<int(MPI_Request*)>& start) {
  MPI_Request request = MPI_REQUEST_NULL;
  int done = 0;
  const auto is_done = [&] {
    const RecursiveLock lock(processes_.mpi_mutex);
    if (done == 0) check(MPI_Test(&request, &done, MPI_STATUS_IGNORE), stage);
    return done != 0;
  };
  try {
    {
      const RecursiveLock lock(processes_.mpi_mutex);
      check(start(&request), stage);
    }
    if (transport_.wait_with_progress(is_done, timeout_s_)) return;
    fail<ErrorKind::timeout>(
        "{}: timed out after {:.0f} s waiting for the other ranks to reach {}; see `timeout_s`. Last known "
        "status:\n{}",
        processes_.name(), timeout_s_, stage, status_table_.describe_others());
  } catch (const std::exception& error) {
    fail_all(error);
    throw;
  }
}

std::vector<std::string> MpiJob::all_gather(MPI_Comm comm, const std::string& text, ProcessActivity activity,
                                            const char* stage) {
  Status status;
  status.activity = activity;
  status_table_.publish(status);
  const auto self = static_cast<std::size_t>(processes_.rank);
  sizes_.resize(processes_.members.size());
  offsets_.resize(sizes_.size());
  sizes_[self] = static_cast<int>(text.size());
  run_collective(stage, [&](MPI_Request* request) {
    return MPI_Iallgather(MPI_IN_PLACE, 0, MPI_INT, sizes_.data(), 1, MPI_INT, comm, request);
  });
  std::exclusive_scan(sizes_.begin(), sizes_.end(), offsets_.begin(), 0);
  texts_.resize(static_cast<std::size_t>(offsets_.back()) + static_cast<std::size_t>(sizes_.back()));
  texts_.replace(static_cast<std::size_t>(offsets_[self]), text.size(), text);
  run_collective(stage, [&](MPI_Request* request) {
    return MPI_Iallgatherv(MPI_IN_PLACE, 0, MPI_CHAR, texts_.data(), sizes_.data(), offsets_.data(), MPI_CHAR,
                           comm, request);
  });
  std::vector<std::string> result;
  for (std::size_t k = 0; k < sizes_.size(); ++k) {
    result.push_back(
        texts_.substr(static_cast<std::size_t>(offsets_[k]), static_cast<std::size_t>(sizes_[k])));
  }
  return result;
}

// Creating a window blocks without a timeout, so the ranks synchronize first.
std::unique_ptr<Window> MpiJob::allocate_shared(std::size_t bytes) {
  all_gather("", "a shared memory allocation");
  return std::make_unique<Window>(processes_, bytes);
}

void MpiJob::begin_run() {
  all_gather("", "the start of a run");
  running_ = true;
}

void MpiJob::end_run() {
  flush();
  all_gather(processes_.all, "", ProcessActivity::finishing, "the end of a run");
  running_ = false;
}

void MpiJob::flush() {
  if (transport_.wait_with_progress([&] { return !transport_.busy(); }, timeout_s_)) return;
  fail<ErrorKind::timeout>(
      "{}: timed out after {} s flushing messages at the end of the run; see `timeout_s`", processes_.name(),
      timeout_s_);
}

void MpiJob::fail_all(const std::exception& error) {
  const std::string reason = error.what();
  failed_ = true;
  status_table_.abort(
      reason.starts_with("rank ") ? reason : fmt::format("{} failed: {}", processes_.name(), reason),
      kind_for_peers(error));
}

// Shuts down collectively if all ranks exit cleanly, and aborts the job otherwise.
MpiJob::~MpiJob() {
  if (failed_) abort();
  try {
    all_gather(processes_.shutdown, "", ProcessActivity::ended, "shutdown");
    // Flush pending status messages while the other ranks still receive.
    transport_.stop_heartbeats();
    flush();
    all_gather(processes_.shutdown, "", ProcessActivity::ended, "shutdown");
  } catch (const std::exception&) {
    abort();
  }
}

// Sleeps first so that the other ranks can receive the reason and print their errors.
void MpiJob::abort() const {
  std::fflush(nullptr);
  std::this_thread::sleep_for(abort_delay);
  // MPICH may block on a stopped rank. The launcher kills the job when a process exits without finalizing.
  std::thread([] {
    std::this_thread::sleep_for(abort_delay);
    std::_Exit(exit_code);
  }).detach();
  MPI_Abort(processes_.all, exit_code);
  std::_Exit(exit_code);
}

}  // namespace tacit::mpi
