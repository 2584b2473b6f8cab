#include <fmt/format.h>

#include <algorithm>

#include "bench/net/links.h"
#include "base/error.h"
#include "bench/comparison.h"
#include "bench/net/mpi_jobs.h"
#include "network/network.h"

namespace tacit::bench {
namespace {

struct Case {
  const char* network;
  std::size_t batch;
};

constexpr Case cases[] = {{"fnn3", 64}, {"resnet20", 16}};
constexpr int ranks = 4;
constexpr double measured_s = 0.5;

// Returns the task's spec string without the closing parenthesis, which trainer_rank appends.
std::string task_of(const Case& one) {
  return fmt::format("{}(data=synthetic(size=32, channels=3, samples=512, eval_samples=16)", one.network);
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
  [[nodiscard]] Trainers as(const std::string& operation) const {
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

Row compared(const std::string& name, const Side& first, const Side& second, const Effort& effort) {
  Row row;
  row.name = name;
  row.verdict = duel(first, second, effort);
  row.note =
      fmt::format("{:.4g} and {:.4g} ms per step", 1e3 * row.verdict.first_s, 1e3 * row.verdict.second_s);
  return row;
}

// Returns the candidate with the shortest step and appends all times to `details`.
std::string fastest(const std::string& job, const std::vector<std::string>& candidates, std::string& details,
 const std::function<double(const std::string&)>& step_seconds) {
  std::vector<double> times;
  for (const std::string& candidate : candidates) {
    times.push_back(step_seconds(candidate));
    details += fmt::format("{}{} {}: {:.4g} ms", details.empty() ? "" : ", ", job, candidate, 1e3 * times.back());
  }
  return candidates[static_cast<std::size_t>(std::ranges::min_element(times) - times.begin())];
}

void require_networks() {
  if (!has_networks()) fail("bench: training requires LibTorch; found {}", network_library());
}


// Measures tacit's overhead per step on one node.
std::vector<Row> train_step(const Effort& effort) {
  require_networks();
  std::vector<Row> rows;
  for (const Case& one : cases) {
    const Trainers ours(start_trainers(1, task_of(one)), "compute", one.batch);
    const Trainers plain(start_plain(one.network), "plain", one.batch);
    rows.push_back(compared(fmt::format("{} step, one node", one.network), ours, plain, effort));
    rows.back().aim = {Aim::Side::at_most, 1.03};
    rows.back().note += " with tacit and with plain LibTorch";
  }
  return rows;
}

// Measures per-step gradient all-reduce with four processes on this host.
std::vector<Row> train_ddp(const Effort& effort) {
  require_networks();
  std::vector<Row> rows;
  for (const Case& one : cases) {
    std::string details;
    const Trainers ddp(start_ddp(ranks, one.network), "25", one.batch);
    const Trainers peer = ddp.as(fastest("DDP", {"1", "4", "8", "25"}, details, [&](const std::string& bucket_mb) { return ddp.as(bucket_mb)().seconds; }));
    const Trainers ours(start_trainers(ranks, task_of(one)), "parallel", one.batch);
    rows.push_back(compared(fmt::format("{} parallel, n=4", one.network), peer, ours, effort));
    rows.back().aim = {Aim::Side::at_least, 1};
    rows.back().note += " with PyTorch's DDP over Gloo and with tacit over MPI";
    rows.back().details = details;
  }
  return rows;
}

constexpr const char* overlap_task = "vgg16(width=16, data=synthetic(size=32, channels=3, samples=512, eval_samples=16)";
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
      batch_ =
          std::max<std::size_t>(2, static_cast<std::size_t>(std::lround(factor * static_cast<double>(batch_))));
    }
  }

  [[nodiscard]] Side side(const std::string& job, const std::string& operation) {
    return [this, job, operation] { return with_child_cpu([&] { return seconds(job, operation); }); };
  }

  std::string tuned(const std::string& job, const std::vector<std::string>& operations, std::string& details) {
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
  LinkedHosts hosts_;
  std::size_t batch_ = 8;
  double step_s_ = 0.2;
};

std::vector<Row> gradient_overlap_rows(const std::string& rate, const Effort& effort) {
  require_networks();
  OverlapSetup setup(rate);
  std::string details;
  const std::string tacit_operation =
      setup.tuned("TRAINERS", {"parallel-0.25", "parallel-0.5", "parallel-1", "parallel-2"}, details);
  const std::string ddp_bucket = setup.tuned("DDP", {"0.25", "0.5", "1", "4", "25"}, details);
  Row versus_ddp;
  versus_ddp.name = fmt::format("vgg16 {} against DDP", rate);
  versus_ddp.aim = {Aim::Side::at_least, 1};
  versus_ddp.verdict = duel(setup.side("DDP", ddp_bucket), setup.side("TRAINERS", tacit_operation), effort);
  versus_ddp.details = details;
  Row gain;
  gain.name = fmt::format("vgg16 {} overlap", rate);
  gain.verdict = duel(setup.side("TRAINERS", "parallel-0"), setup.side("TRAINERS", tacit_operation), effort);
  const double computing_s = setup.seconds("TRAINERS", "compute");
  const double communication_s = gain.verdict.first_s - computing_s;
  gain.note = fmt::format(
      "compute {:.4g} ms (batch {}) and communication {:.4g} ms per step; overlap hides {:.2f} of the shorter",
      1e3 * computing_s, setup.batch(), 1e3 * communication_s,
      (gain.verdict.first_s - gain.verdict.second_s) / std::min(computing_s, communication_s));
  return {versus_ddp, gain};
}

const Registration training_benchmarks{
{"train-step", "A training step on one node vs. plain LibTorch", train_step},
{"train-ddp", "Parallel SGD with four processes vs. PyTorch DDP over Gloo", train_ddp},
{"train-overlap-200", "Gradient all-reduce overlapped with backward on 200 Mbit/s links", [](const Effort& effort) { return gradient_overlap_rows("200mbit", effort); }},
{"train-overlap-1000", "Gradient all-reduce overlapped with backward on 1 Gbit/s links", [](const Effort& effort) { return gradient_overlap_rows("1gbit", effort); }}};

}  // namespace
}  // namespace tacit::bench
