#include <fmt/format.h>

#include "bench/net/local_jobs.h"
#include "bench/net/shared_limits.h"

namespace tacit::bench {
namespace {

enum class ShmOperation : unsigned char {
  mean,     // all-reduce the same vectors repeatedly, as MPI benchmarks do
  written,  // overwrite the vector before each all-reduce, as training does; the write is timed too
  copied,   // copy from and to memory that tacit does not own
  gossip,
};

// A case and its target speedup over the baseline (0 for none).
struct ShmCase {
  ShmOperation operation;
  std::size_t bytes;
  double target;
};

constexpr ShmCase averages[] = {
    {ShmOperation::mean, 64, 1.3},         {ShmOperation::mean, kib, 2.5},
    {ShmOperation::mean, 16 * kib, 12},    {ShmOperation::mean, 256 * kib, 10},
    {ShmOperation::mean, 4 * mib, 6},      {ShmOperation::mean, 64 * mib, 6},
    {ShmOperation::written, 256 * kib, 0}, {ShmOperation::written, 4 * mib, 0},
    {ShmOperation::written, 64 * mib, 0},  {ShmOperation::copied, 4 * mib, 2},
    {ShmOperation::copied, 64 * mib, 2},
};
constexpr ShmCase rounds[] = {
    {ShmOperation::gossip, 256 * kib, 4}, {ShmOperation::gossip, mib, 4}, {ShmOperation::gossip, 4 * mib, 4}};
constexpr ShmCase over_gloo[] = {{ShmOperation::mean, 64, 100},
                                 {ShmOperation::mean, 16 * kib, 100},
                                 {ShmOperation::mean, 4 * mib, 15},
                                 {ShmOperation::mean, 64 * mib, 6}};

struct Names {
  const char *row, *tacit;
  std::vector<std::string> mpi;
};

Names names_of(ShmOperation operation) {
  switch (operation) {
    case ShmOperation::mean: return {"mean", "mean", {"mean", "mean-out-of-place"}};
    case ShmOperation::written:
      return {"write and mean", "write-mean", {"write-mean", "write-mean-out-of-place"}};
    case ShmOperation::copied: return {"copied mean", "mean-copied", {"mean", "mean-out-of-place"}};
    case ShmOperation::gossip: break;
  }
  return {"gossip", "gossip", {"gossip"}};
}

std::string row_name(int size, const ShmCase& test_case, const char* baseline) {
  return fmt::format("shm n={} {} {}/{}", size, names_of(test_case.operation).row, size_text(test_case.bytes),
                     baseline);
}

// Returns the lower bound on the time for two processes, or 0 if unknown.
double limit_s(const ShmCase& test_case) {
  switch (test_case.operation) {
    case ShmOperation::mean: return local_update_seconds(test_case.bytes);
    case ShmOperation::copied: return 3 * local_update_seconds(test_case.bytes);
    case ShmOperation::gossip: return cross_core_mix_seconds(test_case.bytes);
    case ShmOperation::written: break;
  }
  return 0;
}

Row measure_case(const ShmCase& test_case, const Side& baseline, RankPipes& tacit,
                 const MeasureOptions& options) {
  Row row;
  if (test_case.target > 0) row.target = {Target::Side::at_least, test_case.target};
  row.stats = measure_pairs(
      baseline, JobSide(tacit, {names_of(test_case.operation).tacit, test_case.bytes}, options), options);
  const double limit = test_case.bytes >= 256 * kib && tacit.count() == 2 ? limit_s(test_case) : 0;
  if (limit > 0) {
    row.limit_fraction = limit / row.stats.second_s;
    row.limit = fmt::format("of the two-core limit, {:.4g} us", 1e6 * limit);
  }
  return row;
}

std::vector<Row> against_mpi(std::span<const ShmCase> test_cases, int size, const MeasureOptions& options) {
  const bool averaging = test_cases.front().operation != ShmOperation::gossip;
  std::vector<TuningRequest> requests;
  for (const ShmCase& test_case : test_cases) {
    requests.push_back({test_case.bytes, names_of(test_case.operation).mpi});
  }
  const auto choices = tune(size, averaging ? all_tunings() : copy_tunings(), requests);
  const Job tacit = start_tacit(size);
  std::vector<Row> rows;
  for (std::size_t k = 0; k < test_cases.size(); ++k) {
    const BestTuning& choice = choices[k];
    const Job mpi = start_mpi(size, choice.tuning);
    Row row = measure_case(test_cases[k], JobSide(*mpi.ranks, choice.task, options), *tacit.ranks, options);
    row.name = row_name(size, test_cases[k], "MPI");
    row.note = fmt::format("{:.4g} us, MPI {:.4g} us ({}, {})", 1e6 * row.stats.second_s,
                           1e6 * row.stats.first_s, choice.tuning.name, choice.task.operation);
    row.details = choice.all_times;
    rows.push_back(row);
  }
  return rows;
}

std::span<const ShmCase> select_cases(std::span<const ShmCase> all, const MeasureOptions& options) {
  return options.quick ? all.first(2) : all;
}

std::vector<Row> net_shared_mean(const MeasureOptions& options) {
  return against_mpi(select_cases(averages, options), 2, options);
}

std::vector<Row> net_shared_gossip(const MeasureOptions& options) {
  std::vector<Row> rows = against_mpi(select_cases(rounds, options), 2, options);
  for (Row& row : against_mpi(std::span(rounds).subspan(1, 1), 4, options)) rows.push_back(std::move(row));
  return rows;
}

std::vector<Row> net_shared_gloo(const MeasureOptions& options) {
  const Job gloo = start_gloo(2);
  const Job tacit = start_tacit(2);
  std::vector<Row> rows;
  for (const ShmCase& test_case : select_cases(over_gloo, options)) {
    const JobSide baseline(*gloo.ranks, {"mean", test_case.bytes}, options);
    Row row = measure_case(test_case, baseline, *tacit.ranks, options);
    row.name = row_name(2, test_case, "Gloo");
    row.note = fmt::format("{:.4g} us, Gloo {:.4g} us", 1e6 * row.stats.second_s, 1e6 * row.stats.first_s);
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
