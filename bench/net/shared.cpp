#include <fmt/format.h>

#include "bench/net/crossing.h"
#include "bench/net/mpi_jobs.h"

namespace tacit::bench {
namespace {

enum class Work : unsigned char {
  mean,     // all-reduce the same vectors repeatedly, as MPI benchmarks do
  written,  // overwrite the vector before each all-reduce, as training does; the write is timed too
  copied,   // copy from and to memory that tacit does not own
  gossip,
};

// A case and its target speedup over the baseline (0 for none).
struct Quantity {
  Work work;
  std::size_t bytes;
  double aim;
};

constexpr Quantity averages[] = {
    {Work::mean, 64, 1.3},         {Work::mean, kib, 2.5},      {Work::mean, 16 * kib, 12},
    {Work::mean, 256 * kib, 10},   {Work::mean, 4 * mib, 6},    {Work::mean, 64 * mib, 6},
    {Work::written, 256 * kib, 0}, {Work::written, 4 * mib, 0}, {Work::written, 64 * mib, 0},
    {Work::copied, 4 * mib, 2},    {Work::copied, 64 * mib, 2},
};
constexpr Quantity rounds[] = {
    {Work::gossip, 256 * kib, 4}, {Work::gossip, mib, 4}, {Work::gossip, 4 * mib, 4}};
constexpr Quantity over_gloo[] = {
    {Work::mean, 64, 100}, {Work::mean, 16 * kib, 100}, {Work::mean, 4 * mib, 15}, {Work::mean, 64 * mib, 6}};

struct Names {
  const char *row, *ours;
  std::vector<std::string> of_mpi;
};

Names names_of(Work work) {
  switch (work) {
    case Work::mean: return {"mean", "mean", {"mean", "mean-out-of-place"}};
    case Work::written: return {"write and mean", "write-mean", {"write-mean", "write-mean-out-of-place"}};
    case Work::copied: return {"copied mean", "mean-copied", {"mean", "mean-out-of-place"}};
    case Work::gossip: break;
  }
  return {"gossip", "gossip", {"gossip"}};
}

std::string row_name(int size, const Quantity& quantity, const char* peer) {
  return fmt::format("shm n={} {} {}/{}", size, names_of(quantity.work).row, size_text(quantity.bytes), peer);
}

// Returns the lower bound on the time for two processes, or 0 if unknown.
double limit_s(const Quantity& quantity) {
  switch (quantity.work) {
    case Work::mean: return updating_s(quantity.bytes);
    case Work::copied: return 3 * updating_s(quantity.bytes);
    case Work::gossip: return hearing_s(quantity.bytes);
    case Work::written: break;
  }
  return 0;
}

Row compared(const Quantity& quantity, const Side& peer, Ranks& tacit, const Effort& effort) {
  Row row;
  if (quantity.aim > 0) row.aim = {Aim::Side::at_least, quantity.aim};
  row.verdict = duel(peer, JobSide(tacit, {names_of(quantity.work).ours, quantity.bytes}, effort), effort);
  const double limit = quantity.bytes >= 256 * kib && tacit.count() == 2 ? limit_s(quantity) : 0;
  if (limit > 0) {
    row.share = limit / row.verdict.second_s;
    row.limit = fmt::format("of the two-core limit, {:.4g} us", 1e6 * limit);
  }
  return row;
}

std::vector<Row> against_mpi(std::span<const Quantity> quantities, int size, const Effort& effort) {
  const bool averaging = quantities.front().work != Work::gossip;
  std::vector<Wish> wishes;
  for (const Quantity& quantity : quantities) {
    wishes.push_back({quantity.bytes, names_of(quantity.work).of_mpi});
  }
  const auto choices = tune(size, averaging ? all_tunings() : tunings_of_copies(), wishes);
  const Job tacit = start_tacit(size);
  std::vector<Row> rows;
  for (std::size_t k = 0; k < quantities.size(); ++k) {
    const Choice& choice = choices[k];
    const Job mpi = start_mpi(size, choice.tuning);
    Row row = compared(quantities[k], JobSide(*mpi.ranks, choice.task, effort), *tacit.ranks, effort);
    row.name = row_name(size, quantities[k], "MPI");
    row.note = fmt::format("{:.4g} us, MPI {:.4g} us ({}, {})", 1e6 * row.verdict.second_s,
                           1e6 * row.verdict.first_s, choice.tuning.name, choice.task.operation);
    row.details = choice.others;
    rows.push_back(row);
  }
  return rows;
}

std::span<const Quantity> some(std::span<const Quantity> all, const Effort& effort) {
  return effort.quick ? all.first(2) : all;
}


std::vector<Row> net_shared_mean(const Effort& effort) {
  return against_mpi(some(averages, effort), 2, effort);
}

std::vector<Row> net_shared_gossip(const Effort& effort) {
  std::vector<Row> rows = against_mpi(some(rounds, effort), 2, effort);
  for (Row& row : against_mpi(std::span(rounds).subspan(1, 1), 4, effort)) rows.push_back(std::move(row));
  return rows;
}

std::vector<Row> net_shared_gloo(const Effort& effort) {
  const Job gloo = start_gloo(2);
  const Job tacit = start_tacit(2);
  std::vector<Row> rows;
  for (const Quantity& quantity : some(over_gloo, effort)) {
    const JobSide peer(*gloo.ranks, {"mean", quantity.bytes}, effort);
    Row row = compared(quantity, peer, *tacit.ranks, effort);
    row.name = row_name(2, quantity, "Gloo");
    row.note =
        fmt::format("{:.4g} us, Gloo {:.4g} us", 1e6 * row.verdict.second_s, 1e6 * row.verdict.first_s);
    rows.push_back(row);
  }
  return rows;
}

const Registration shared_memory_benchmarks{
{"net-shm-mean", "Shared-memory all-reduce vs. the best MPI tuning", net_shared_mean},
{"net-shm-gossip", "Shared-memory gossip round vs. MPI_Sendrecv and mixing", net_shared_gossip},
{"net-shm-gloo", "Shared-memory all-reduce vs. Gloo", net_shared_gloo}};

}  // namespace
}  // namespace tacit::bench
