#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/error.h"
#include "bench/benchmark.h"
#include "bench/net/links.h"
#include "models/model.h"

namespace tacit::bench {
namespace {

struct Case {
  const char* model;
  std::size_t batch;
};

constexpr Case cases[] = {{"fnn3", 64}, {"resnet20", 16}};
constexpr int ranks = 4;
constexpr double measured_s = 0.5;

// Returns the task's spec string without the closing parenthesis, which tacit_rank appends.
std::string task_of(const Case& test_case) {
  return fmt::format("{}(data=synthetic(size=32, channels=3, samples=512, eval_samples=16)", test_case.model);
}

// Single-process jobs share one core because the cores of a virtual machine differ in speed.
const std::string on_one_core = "taskset -c 1 env OMP_NUM_THREADS=1";

Job start_trainers(int size, const Case& test_case) {
  return {"tacit",
          size,
          {fmt::format(R"({} "$PROGRAMS/tacit_rank" "$DIR" '{}' '{}')", size > 1 ? mpirun(size) : on_one_core,
                       size > 1 ? "mpi" : "sim(nodes=1)", task_of(test_case))}};
}

Job start_libtorch(const Case& test_case) {
  // Matches tacit's allocator settings, which reuse memory across steps.
  const char* allocator = "MALLOC_MMAP_THRESHOLD_=1073741824 MALLOC_TRIM_THRESHOLD_=1073741824";
  return {
      "LibTorch",
      1,
      {fmt::format(R"({} {} "$PROGRAMS/plain_rank" "$DIR" {})", on_one_core, allocator, test_case.model)}};
}

// Returns a side that trains for about `measured_s` and reports the time per step.
Side training_side(Job& job, const std::string& operation, std::size_t batch) {
  const long steps = std::max(3L, std::lround(measured_s / job.seconds(operation, batch, 3)));
  return [&job, operation, batch, steps] { return job.seconds(operation, batch, steps); };
}

std::string step_times(const PairedStats& stats) {
  return fmt::format("{:.4g} and {:.4g} ms per step", 1e3 * stats.first_s, 1e3 * stats.second_s);
}

// Returns the candidate with the shortest step and appends all times to `details`.
std::string fastest(const std::string& job, const std::vector<std::string>& candidates, std::string& details,
                    const std::function<double(const std::string&)>& step_seconds) {
  std::vector<double> times;
  for (const std::string& candidate : candidates) {
    times.push_back(step_seconds(candidate));
    details +=
        fmt::format("{}{} {}: {:.4g} ms", details.empty() ? "" : ", ", job, candidate, 1e3 * times.back());
  }
  return candidates[static_cast<std::size_t>(std::ranges::min_element(times) - times.begin())];
}

void require_libtorch() {
  if (!has_model_library()) fail("bench: training requires LibTorch; found {}", model_library());
}

// Measures tacit's overhead per step on one node.
std::vector<Row> train_step(const MeasureOptions& options) {
  require_libtorch();
  std::vector<Row> rows;
  for (const Case& test_case : cases) {
    Job tacit_job = start_trainers(1, test_case);
    Job libtorch = start_libtorch(test_case);
    Row row{fmt::format("{} step, one node", test_case.model), {.at_most = 1.03}};
    row.stats = measure_pairs(training_side(tacit_job, "compute", test_case.batch),
                              training_side(libtorch, "plain", test_case.batch), options);
    row.note = step_times(row.stats) + " with tacit and with plain LibTorch";
    rows.push_back(row);
  }
  return rows;
}

// Measures per-step gradient all-reduce with four processes on this host.
std::vector<Row> train_ddp(const MeasureOptions& options) {
  require_libtorch();
  std::vector<Row> rows;
  for (const Case& test_case : cases) {
    Row row{fmt::format("{} parallel, n=4", test_case.model), {.at_least = 1}};
    Job ddp = start_torch(ranks, test_case.model);
    const auto ddp_side = [&](const std::string& bucket_mb) {
      return training_side(ddp, bucket_mb, test_case.batch);
    };
    const std::string best_mb = fastest("DDP", {"1", "4", "8", "25"}, row.details,
                                        [&](const std::string& bucket_mb) { return ddp_side(bucket_mb)(); });
    Job tacit_job = start_trainers(ranks, test_case);
    row.stats =
        measure_pairs(ddp_side(best_mb), training_side(tacit_job, "parallel", test_case.batch), options);
    row.note = step_times(row.stats) + " with PyTorch's DDP over Gloo and with tacit over MPI";
    rows.push_back(row);
  }
  return rows;
}

constexpr const char* overlap_task =
    "vgg16(width=16, data=synthetic(size=32, channels=3, samples=512, eval_samples=16)";
constexpr double probe_s = 0.8;

// Two hosts that all-reduce gradients, with a batch size at which compute and communication take equally
// long.
class OverlapSetup {
 public:
  explicit OverlapSetup(const std::string& rate) : hosts_(2, {"TRAINERS", "DDP"}, overlap_task) {
    hosts_.set_rate(rate);
    for (int round = 0; round < 3; ++round) {
      const double compute_s = seconds("TRAINERS", "compute"), blocking_s = seconds("TRAINERS", "parallel-0");
      const double factor = (blocking_s - compute_s) / compute_s;
      batch_ = std::max<std::size_t>(
          2, static_cast<std::size_t>(std::lround(factor * static_cast<double>(batch_))));
    }
  }

  [[nodiscard]] Side side(const std::string& job, const std::string& operation) {
    return [this, job, operation] { return seconds(job, operation); };
  }

  std::string tuned(const std::string& job, const std::vector<std::string>& operations,
                    std::string& details) {
    return fastest(job, operations, details, [&](const std::string& operation) {
      return std::min(seconds(job, operation), seconds(job, operation));
    });
  }

  double seconds(const std::string& job, const std::string& operation) {
    const long steps = std::max(3L, std::lround(probe_s / step_s_));
    step_s_ = hosts_.job(job).seconds(operation, batch_, steps);
    return step_s_;
  }
  [[nodiscard]] std::size_t batch() const { return batch_; }

 private:
  EmulatedHosts hosts_;
  std::size_t batch_ = 8;
  double step_s_ = 0.2;
};

std::vector<Row> gradient_overlap_rows(const std::string& rate, const MeasureOptions& options) {
  require_libtorch();
  OverlapSetup setup(rate);
  Row versus_ddp{fmt::format("vgg16 {} against DDP", rate), {.at_least = 1}};
  const std::string tacit_operation = setup.tuned(
      "TRAINERS", {"parallel-0.25", "parallel-0.5", "parallel-1", "parallel-2"}, versus_ddp.details);
  const std::string ddp_bucket = setup.tuned("DDP", {"0.25", "0.5", "1", "4", "25"}, versus_ddp.details);
  versus_ddp.stats =
      measure_pairs(setup.side("DDP", ddp_bucket), setup.side("TRAINERS", tacit_operation), options);
  Row gain{fmt::format("vgg16 {} overlap", rate)};
  gain.stats =
      measure_pairs(setup.side("TRAINERS", "parallel-0"), setup.side("TRAINERS", tacit_operation), options);
  const double compute_s = setup.seconds("TRAINERS", "compute");
  const double communication_s = gain.stats.first_s - compute_s;
  gain.note = fmt::format(
      "compute {:.4g} ms (batch {}) and communication {:.4g} ms per step; overlap hides {:.2f} of the "
      "shorter",
      1e3 * compute_s, setup.batch(), 1e3 * communication_s,
      (gain.stats.first_s - gain.stats.second_s) / std::min(compute_s, communication_s));
  return {versus_ddp, gain};
}

const Registration training_benchmarks{
    {"train-step", "A training step on one node vs. plain LibTorch", train_step},
    {"train-ddp", "Parallel SGD with four processes vs. PyTorch DDP over Gloo", train_ddp},
    {"train-overlap-200", "Gradient all-reduce overlapped with backward on 200 Mbit/s links",
     [](const MeasureOptions& options) { return gradient_overlap_rows("200mbit", options); }},
    {"train-overlap-1000", "Gradient all-reduce overlapped with backward on 1 Gbit/s links",
     [](const MeasureOptions& options) { return gradient_overlap_rows("1gbit", options); }}};

}  // namespace
}  // namespace tacit::bench
