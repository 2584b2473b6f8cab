// The MPI backend: one process per node, started by mpirun or srun.
#include <exception>

#include "base/error.h"
#include "world/mpi/mpi_engine.h"
#include "world/tcp/messages.h"
#include "world/world.h"

namespace tacit::world {
namespace {

using mpi::Job;

class Mpi final : public World {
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

  void run(const NodeFactory& make) override {
    Job& job = prepared();
    job.begin_run();
    const Seat seat{rank_, nodes_, timeout_s_, std::chrono::steady_clock::now()};
    auto engine = std::make_unique<mpi::MpiEngine>(job, seat);
    std::unique_ptr<NodeProgram> program;
    try {
      program = make(*engine);
      while (program->advance()) {
      }
      job.end_run();
    } catch (const std::exception& error) {
      // Leaked on purpose: MPI may write to their buffers until the process exits.
      static_cast<void>(program.release());
      static_cast<void>(engine.release());
      job.fail_all(error.what());
      throw;
    }
  }

 private:
  [[nodiscard]] Job& prepared() const {
    Job& job = Job::here(hosts_);
    job.limit(timeout_s_, silence_s_);
    return job;
  }

  const std::vector<double> hosts_;
  const double timeout_s_, silence_s_;
  const int nodes_, rank_;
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
