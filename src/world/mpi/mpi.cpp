// One process a node, started together by mpirun or srun.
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
    for (const std::string& one : job.gather(tcp::pack(mine), "the start")) {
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
      // Never freed: MPI may still write into their buffers until the process ends.
      static_cast<void>(program.release());
      static_cast<void>(engine.release());
      job.fail_all(error);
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
      args.whole("nodes", 0, "processes that must have been started; 0: as many as have been", at_least(0)));
  // It has no effect any more; old settings are still read.
  args.choice("mean", {"ordered", "native"},
              "averages are in rank order, with the same bits as in every world");
  const double timeout_s =
      args.number("timeout_s", 300, "longest wait for another rank in which no byte comes", above(0));
  const double silence_s = args.number("silence_s", 10, "longest without a sign of life of a rank", above(0));
  const std::vector<double> hosts = args.numbers(
      "hosts", std::vector<double>{},
      "for tests: a number for each rank; those with different ones act as if on different hosts");
  if (args.describes()) return nullptr;
  const int started = Job::here(hosts).processes().size;
  if (nodes != 0 && nodes != started) {
    fail(
        "mpi: nodes must be the number of processes, which is {}, got {}; start it with mpirun -n {}, or "
        "leave `nodes` out",
        started, nodes, nodes);
  }
  return std::make_unique<Mpi>(hosts, timeout_s, silence_s);
}

}  // namespace tacit::world

bool tacit::has_mpi() {
  return true;
}
