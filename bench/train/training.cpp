#include <fmt/format.h>

#include <algorithm>

#include "base/error.h"
#include "bench/benchmark.h"
#include "bench/net/links.h"
#include "bench/net/local_jobs.h"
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

// Returns the task's spec string without the closing parenthesis, which trainer_rank appends.
std::string task_of(const Case& test_case) {
  return fmt::format("{}(data=synthetic(size=32, channels=3, samples=512, eval_samples=16)", test_case.model);
}

// A training job and the operation to time.
class Trainers {
 public:
  Trainers(Job job, std::string operation, std::size_t batch)
      : job_(std::make_shared<Job>(std::move(job))), operation_(std::move(operation)), batch_(batch) {
    steps_ = std::max(3L, std::lround(measured_s / seconds(3)));
  }

  // Returns the time per step.
  Timing operator()() const {
    return with_child_cpu([&] { return seconds(steps_); });
  }
  // Returns the same job with another operation.
  [[nodiscard]] Trainers with_operation(const std::string& operation) const {
    Trainers other = *this;
    other.operation_ = operation;
    return other;
  }

 private:
  [[nodiscard]] double seconds(long steps) const {
    return job_->ranks->seconds(operation_, batch_, steps, 1);
  }

  std::shared_ptr<Job> job_;
  std::string operation_;
  std::size_t batch_;
  long steps_ = 3;
};

Row measure_steps(const std::string& name, const Side& first, const Side& second,
                  const MeasureOptions& options) {
  Row row;
  row.name = name;
  row.stats = measure_pairs(first, second, options);
  row.note = fmt::format("{:.4g} and {:.4g} ms per step", 1e3 * row.stats.first_s, 1e3 * row.stats.second_s);
  return row;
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
    const Trainers tacit_job(start_trainers(1, task_of(test_case)), "compute", test_case.batch);
    const Trainers plain(start_plain(test_case.model), "plain", test_case.batch);
    rows.push_back(
        measure_steps(fmt::format("{} step, one node", test_case.model), tacit_job, plain, options));
    rows.back().target = {Target::Side::at_most, 1.03};
    rows.back().note += " with tacit and with plain LibTorch";
  }
  return rows;
}

// Measures per-step gradient all-reduce with four processes on this host.
std::vector<Row> train_ddp(const MeasureOptions& options) {
  require_libtorch();
  std::vector<Row> rows;
  for (const Case& test_case : cases) {
    std::string details;
    const Trainers ddp(start_ddp(ranks, test_case.model), "25", test_case.batch);
    const Trainers baseline =
        ddp.with_operation(fastest("DDP", {"1", "4", "8", "25"}, details, [&](const std::string& bucket_mb) {
          return ddp.with_operation(bucket_mb)().seconds;
        }));
    const Trainers tacit_job(start_trainers(ranks, task_of(test_case)), "parallel", test_case.batch);
    rows.push_back(
        measure_steps(fmt::format("{} parallel, n=4", test_case.model), baseline, tacit_job, options));
    rows.back().target = {Target::Side::at_least, 1};
    rows.back().note += " with PyTorch's DDP over Gloo and with tacit over MPI";
    rows.back().details = details;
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
      const double computing_s = seconds("TRAINERS", "compute"),
                   waiting_s = seconds("TRAINERS", "parallel-0");
      const double factor = (waiting_s - computing_s) / computing_s;
      batch_ = std::max<std::size_t>(
          2, static_cast<std::size_t>(std::lround(factor * static_cast<double>(batch_))));
    }
  }

  [[nodiscard]] Side side(const std::string& job, const std::string& operation) {
    return [this, job, operation] { return with_child_cpu([&] { return seconds(job, operation); }); };
  }

  std::string tuned(const std::string& job, const std::vector<std::string>& operations,
                    std::string& details) {
    return fastest(job, operations, details, [&](const std::string& operation) {
      return std::min(seconds(job, operation), seconds(job, operation));
    });
  }

  double seconds(const std::string& job, const std::string& operation) {
    const long steps = std::max(3L, std::lround(probe_s / step_s_));
    step_s_ = hosts_.job(job).seconds(operation, batch_, steps, 1);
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
  std::string details;
  const std::string tacit_operation =
      setup.tuned("TRAINERS", {"parallel-0.25", "parallel-0.5", "parallel-1", "parallel-2"}, details);
  const std::string ddp_bucket = setup.tuned("DDP", {"0.25", "0.5", "1", "4", "25"}, details);
  Row versus_ddp;
  versus_ddp.name = fmt::format("vgg16 {} against DDP", rate);
  versus_ddp.target = {Target::Side::at_least, 1};
  versus_ddp.stats =
      measure_pairs(setup.side("DDP", ddp_bucket), setup.side("TRAINERS", tacit_operation), options);
  versus_ddp.details = details;
  Row gain;
  gain.name = fmt::format("vgg16 {} overlap", rate);
  gain.stats =
      measure_pairs(setup.side("TRAINERS", "parallel-0"), setup.side("TRAINERS", tacit_operation), options);
  const double computing_s = setup.seconds("TRAINERS", "compute");
  const double communication_s = gain.stats.first_s - computing_s;
  gain.note = fmt::format(
      "compute {:.4g} ms (batch {}) and communication {:.4g} ms per step; overlap hides {:.2f} of the "
      "shorter",
      1e3 * computing_s, setup.batch(), 1e3 * communication_s,
      (gain.stats.first_s - gain.stats.second_s) / std::min(computing_s, communication_s));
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
