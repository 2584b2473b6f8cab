// The MPI backend: one process per node, started by mpirun or srun.
#include "base/error.h"
#include "world/mpi/mpi_engine.h"
#include "world/process_world.h"
#include "world/tcp/messages.h"

namespace tacit::world {
namespace {

using mpi::Job;

class Mpi final : public ProcessWorld {
 public:
  Mpi(const std::vector<double>& hosts, double timeout_s, double silence_s)
      : hosts_(hosts),
        timeout_s_(timeout_s),
        silence_s_(silence_s),
        nodes_(Job::here(hosts).processes().size),
        rank_(Job::here(hosts).processes().rank) {}

  int nodes() const override { return nodes_; }
  int first() const override { return rank_; }
  bool keeps_files() const override { return Job::here(hosts_).processes().local_rank(rank_) == 0; }
  std::string table() const override { return tacit::table(Job::here(hosts_).processes().members); }

  std::string broadcast(const std::string& text) override {
    return prepared().gather(rank_ == 0 ? text : "", "a broadcast").front();
  }

  void meet(const std::vector<Fact>& facts) override {
    Job& job = prepared();
    const tcp::Introduction mine{job.wire().member(rank_), 0, facts};
    std::vector<tcp::Introduction> ranks;
    for (const std::string& one : job.gather(tcp::pack(mine), "the rendezvous")) {
      ranks.push_back(tcp::unpack<tcp::Introduction>(one));
    }
    if (const auto what = tcp::difference(ranks)) throw Error(*what);
  }

  Engine& open_engine() override {
    Job& job = prepared();
    job.begin_run();
    const Seat seat{rank_, nodes_, timeout_s_, std::chrono::steady_clock::now()};
    engine_ = std::make_unique<mpi::MpiEngine>(job, seat);
    return *engine_;
  }

  void close_engine() override {
    Job::here(hosts_).end_run();
    engine_ = nullptr;
  }

 private:
  void fail_engine(std::unique_ptr<NodeProgram> program, const std::exception& error) override {
    if (engine_ == nullptr) return;
    // Leaked on purpose: MPI may write into their buffers until the process ends.
    static_cast<void>(program.release());
    static_cast<void>(engine_.release());
    Job::here(hosts_).fail_all(error);
  }

  [[nodiscard]] Job& prepared() const {
    Job& job = Job::here(hosts_);
    job.limit(timeout_s_, silence_s_);
    return job;
  }

  const std::vector<double> hosts_;
  const double timeout_s_, silence_s_;
  const int nodes_, rank_;
  std::unique_ptr<mpi::MpiEngine> engine_;
};

}  // namespace

std::unique_ptr<World> make_mpi(Args& args) {
  const auto nodes = static_cast<int>(
      args.whole("nodes", 0, "Expected number of processes; 0 accepts any number", at_least(0)));
  // Accepted for compatibility and ignored.
  const double timeout_s =
      args.number("timeout_s", 300, "Seconds to wait for another rank while no data arrives", above(0));
  const double silence_s = args.number("heartbeat_timeout_s", 10, "Seconds without a heartbeat before a rank is considered failed", above(0));
  const std::vector<double> hosts = args.numbers(
      "hosts", std::vector<double>{},
      "For tests: a host ID per rank; ranks with different IDs do not share memory");
  if (args.describes()) return nullptr;
  const int started = Job::here(hosts).processes().size;
  if (nodes != 0 && nodes != started) {
    fail(
        "mpi: nodes must equal the number of processes ({}), got {}; start with mpirun -n {}, or omit `nodes`",
        started, nodes, nodes);
  }
  return std::make_unique<Mpi>(hosts, timeout_s, silence_s);
}

}  // namespace tacit::world

bool tacit::has_mpi() {
  return true;
}
