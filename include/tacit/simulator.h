// Trains your own objective on simulated nodes, with the same code that runs on a real cluster.
//
// All nodes run on the calling thread, and their links and times are simulated. Nothing is sent over a
// network; for that, use tacit/session.h.
//
//   std::vector<float> x(size);
//   const auto records = tacit::simulate(tacit::Method::gossip_pga(), {gradient, loss}, x, {.nodes = 100});
#pragma once

#include <exception>
#include <filesystem>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "tacit/method.h"

namespace tacit {
inline namespace api {

struct Objective {
  // Adds the gradient of a node's batch in a step to `gradient`, which is zero, and returns the batch's loss.
  std::function<double(int node, long step, std::span<const float> x, std::span<float> gradient)> gradient;
  // Returns the loss of the averaged model, for each record. Optional.
  std::function<double(std::span<const float> x)> loss = {};
};

struct SimulationOptions {
  int nodes = 16;
  long steps = 1000;
  // A spec string, such as "sgd(lr=0.1, momentum=0.9)". By default, the method's own.
  std::string optimizer = {};
  // Each node's link and speed, which determine the simulated time.
  double gbit_per_s = 1;
  double latency_us = 25;
  double step_ms = 1;
  long steps_per_epoch = 0;               // for schedules that are defined in epochs
  long log_every = 0;                     // steps between records; by default, there are about 100
  long seed = 0;                          // of codecs and topologies
  std::filesystem::path output_dir = {};  // replaces any run there with one that `tacit report` can read
};

// Trains from `parameters`, which receive the final averaged model, and returns the records. Runs on the
// calling thread. Throws Error or the objective's own exception, and then leaves the parameters unchanged.
inline std::vector<Record> simulate(const Method& method, const Objective& objective,
                                    std::span<float> parameters, const SimulationOptions& options = {}) {
  struct Caller {
    const Objective& objective;
    std::size_t size;
    std::vector<Record> records = {};
    std::exception_ptr error = {};

    // Keeps exceptions out of the library.
    static int call(void* user, const std::function<void(Caller&)>& body) {
      Caller& caller = *static_cast<Caller*>(user);
      try {
        body(caller);
        return 0;
      } catch (...) {
        caller.error = std::current_exception();
        return 1;
      }
    }
    static int gradient(void* user, int node, long step, const float* x, float* gradient, double* loss) {
      return call(user, [&](Caller& own) {
        *loss = own.objective.gradient(node, step, {x, own.size}, {gradient, own.size});
      });
    }
    static int evaluate(void* user, const float* x, double* loss) {
      return call(user, [&](Caller& own) { *loss = own.objective.loss({x, own.size}); });
    }
    static int record(void* user, const Record* record) {
      return call(user, [&](Caller& own) { own.records.push_back(*record); });
    }
  };
  struct SimulatorSpec : Spec<SimulatorSpec> {
    using Spec::Spec;
  };

  Caller caller{objective, parameters.size()};
  const SimulatorSpec backend = SimulatorSpec("sim")
                                    .with("nodes", options.nodes)
                                    .with("gbit_per_s", options.gbit_per_s)
                                    .with("latency_us", options.latency_us)
                                    .with("step_ms", options.step_ms);
  const tacit_simulation simulation{
      .method = method.text().c_str(),
      .optimizer = options.optimizer.empty() ? nullptr : options.optimizer.c_str(),
      .backend = backend.text().c_str(),
      .output_dir = options.output_dir.empty() ? nullptr : options.output_dir.c_str(),
      .steps = options.steps,
      .steps_per_epoch = options.steps_per_epoch,
      .log_every = options.log_every,
      .seed = options.seed,
      .parameters = parameters.data(),
      .size = parameters.size(),
      .user = &caller,
      .gradient = objective.gradient ? Caller::gradient : nullptr,
      .evaluate = objective.loss ? Caller::evaluate : nullptr,
      .record = Caller::record};
  const int result = tacit_simulate(&simulation);
  if (caller.error) std::rethrow_exception(caller.error);
  Error::check(result);
  return std::move(caller.records);
}

}  // namespace api
}  // namespace tacit
