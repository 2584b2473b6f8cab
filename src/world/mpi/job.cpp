#include "world/mpi/job.h"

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
constexpr std::chrono::seconds patience{2};  // for other failing ranks, and again for MPI_Abort

Job* present = nullptr;
bool program_ends = false;

}  // namespace

Job& Job::here(const std::vector<double>& hosts) {
  if (present == nullptr) {
    present = new Job(hosts);
    [[maybe_unused]] static const int once = std::atexit(end_with_program);
  }
  if (present->hosts_ != hosts) fail("mpi: `hosts` must be the same for all backends in a process");
  return *present;
}

Job::Job(const std::vector<double>& hosts)
    : hosts_(hosts), processes_(hosts), ranks_(processes_), wire_(processes_, ranks_) {
  // MPI_Finalize deletes the attributes of MPI_COMM_SELF first.
  const std::lock_guard lock(processes_.calls);
  int key = MPI_KEYVAL_INVALID;
  check(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, end_before_mpi, &key, nullptr),
        "MPI_Comm_create_keyval");
  check(MPI_Comm_set_attr(MPI_COMM_SELF, key, nullptr), "MPI_Comm_set_attr");
}

// No MPI call is allowed after this callback returns.
int Job::end_before_mpi(MPI_Comm /*self*/, int /*key*/, void* /*value*/, void* /*more*/) {
  Job* const job = std::exchange(present, nullptr);
  if (job != nullptr && job->runs_ && !program_ends) {
    const std::string what = "MPI_Finalize was called during a session; end the session first";
    fmt::print(stderr, "tacit: mpi: {}\n", what);
    job->fail_all(Error(what));
  }
  delete job;
  return MPI_SUCCESS;
}

void Job::end_with_program() {
  if (present == nullptr) return;
  const Processes& processes = present->processes_;
  // A forked child is not part of the job.
  if (processes.members[static_cast<std::size_t>(processes.rank)].pid != getpid()) return;
  program_ends = true;
  if (processes.began_mpi) {
    MPI_Finalize();  // calls on_finalize() first
  } else {
    end_before_mpi(MPI_COMM_NULL, 0, nullptr, nullptr);
  }
}

void Job::limit(double timeout_s, double silence_s) {
  if (failed_) fail("mpi: the job has already failed; restart it");
  timeout_s_ = timeout_s;
  wire_.allow_silence(silence_s);
}

// Starts a nonblocking collective and waits for it to complete.
template <class Start>
void Job::together(const char* where, const Start& start) {
  MPI_Request request = MPI_REQUEST_NULL;
  int done = 0;
  const auto over = [&] {
    const std::lock_guard lock(processes_.calls);
    if (done == 0) check(MPI_Test(&request, &done, MPI_STATUS_IGNORE), where);
    return done != 0;
  };
  try {
    {
      const std::lock_guard lock(processes_.calls);
      check(start(&request), where);
    }
    if (wire_.wait_while_moving(over, timeout_s_)) return;
    fail<ErrorKind::timeout>("{}: timed out after {:.0f} s waiting for the other ranks to reach {}; see `timeout_s`. Last known status:\n{}",
         processes_.name(), timeout_s_, where, ranks_.others());
  } catch (const std::exception& error) {
    fail_all(error);
    throw;
  }
}

std::vector<std::string> Job::gather(MPI_Comm all, const std::string& text, Doing doing, const char* where) {
  Status status;
  status.doing = doing;
  ranks_.publish(status);
  const auto self = static_cast<std::size_t>(processes_.rank);
  sizes_.resize(processes_.members.size());
  begins_.resize(sizes_.size());
  sizes_[self] = static_cast<int>(text.size());
  together(where, [&](MPI_Request* request) {
    return MPI_Iallgather(MPI_IN_PLACE, 0, MPI_INT, sizes_.data(), 1, MPI_INT, all, request);
  });
  std::exclusive_scan(sizes_.begin(), sizes_.end(), begins_.begin(), 0);
  texts_.resize(static_cast<std::size_t>(begins_.back() + sizes_.back()));
  texts_.replace(static_cast<std::size_t>(begins_[self]), text.size(), text);
  together(where, [&](MPI_Request* request) {
    return MPI_Iallgatherv(MPI_IN_PLACE, 0, MPI_CHAR, texts_.data(), sizes_.data(), begins_.data(), MPI_CHAR,
                           all, request);
  });
  std::vector<std::string> result;
  for (std::size_t k = 0; k < sizes_.size(); ++k) {
    result.push_back(
        texts_.substr(static_cast<std::size_t>(begins_[k]), static_cast<std::size_t>(sizes_[k])));
  }
  return result;
}

// Creating a window blocks without a timeout, so the ranks synchronize first.
std::unique_ptr<Window> Job::allocate_shared(std::size_t bytes) {
  gather("", "a shared memory allocation");
  return std::make_unique<Window>(processes_, bytes);
}

void Job::begin_run() {
  gather("", "the start of a run");
  runs_ = true;
}

void Job::end_run() {
  finish_messages();
  gather(processes_.all, "", Doing::finishing, "the end of a run");
  runs_ = false;
}

void Job::finish_messages() {
  if (wire_.wait_while_moving([&] { return !wire_.busy(); }, timeout_s_)) return;
  fail<ErrorKind::timeout>("{}: timed out after {} s flushing messages at the end of the run; see `timeout_s`", processes_.name(), timeout_s_);
}

void Job::fail_all(const std::exception& error) {
  const std::string why = error.what();
  failed_ = true;
  ranks_.abort(why.starts_with("rank ") ? why : fmt::format("{} failed: {}", processes_.name(), why), kind_for_peers(error));
}

// Shuts down collectively if all ranks exit cleanly, and aborts the job otherwise.
Job::~Job() {
  try {
    if (!failed_) part();
  } catch (const std::exception&) {
    failed_ = true;
  }
  if (failed_) abort();
}

void Job::part() {
  gather(processes_.ending, "", Doing::ended, "shutdown");
  // Flush pending status messages while the other ranks still receive.
  wire_.end_news();
  finish_messages();
  gather(processes_.ending, "", Doing::ended, "shutdown");
}

// Sleeps first so that the other ranks can receive the reason and print their errors.
void Job::abort() const {
  std::fflush(nullptr);
  std::this_thread::sleep_for(patience);
  // MPICH may block on a stopped rank. The launcher kills the job when a process exits without finalizing.
  std::thread([] {
    std::this_thread::sleep_for(patience);
    std::_Exit(exit_code);
  }).detach();
  MPI_Abort(processes_.all, exit_code);
  std::_Exit(exit_code);
}

}  // namespace tacit::mpi
