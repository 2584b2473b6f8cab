// What is run: a task on the nodes of a world, and one method that is trained on it.
#pragma once

#include <atomic>
#include <filesystem>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include "method/node_settings.h"
#include "session/sample.h"
#include "task/task.h"
#include "world/world.h"

namespace tacit {

// A goal that ends a run: "loss=0.2" (at most) or "accuracy=0.9" (at least), of the average model.
struct Goal {
  std::string metric;
  double value = 0;
};
Goal parse_goal(const std::string& text);

// Steps from `first` to `last`, both included; none unless asked for.
struct Window {
  long first = 0, last = -1;

  [[nodiscard]] bool empty() const { return last < first; }
  [[nodiscard]] bool holds(long step) const { return first <= step && step <= last; }
};
// "100..120".
Window parse_window(const std::string& text);

struct RunOptions {
  static constexpr long never = std::numeric_limits<long>::max();

  long steps = 1000;
  bool endless = false;  // goes on beyond them until all data have run out
  long sample = 0;       // steps between samples; 0: about 100 samples in all; never: one at the end
  long evaluate = 1;     // every so many samples the average model is evaluated too; 0: only the last
  std::optional<Goal> until = {};
  std::filesystem::path folder = {};  // for checkpoints and the average model at the end; empty: neither
  long save = 0;                      // steps between checkpoints; 0: only one where it is stopped
  int keep = 2;                       // checkpoints, the newest
  std::filesystem::path resume =
      {};                           // a checkpoint, or a run that has some, to go on from; empty: start anew
  std::filesystem::path init = {};  // a model to start from, as safetensors; empty: drawn
  double epochs = 0;                // above 0: these count instead of the steps
  Window trace = {};                // steps of which `folder` gets a trace

  // Steps between samples: about a hundred in all unless asked otherwise.
  [[nodiscard]] long sample_step() const { return sample > 0 ? sample : std::max(1L, steps / 100); }
};

// Raised by a signal: all nodes stop after the same step.
class StopFlag {
 public:
  void raise() { raised_.store(true, std::memory_order_relaxed); }
  [[nodiscard]] bool raised() const { return raised_.load(std::memory_order_relaxed); }

 private:
  std::atomic<bool> raised_{false};
};

// A task with its data laid out on the nodes of a world: what several methods share when they are compared.
struct Workload {
  Spelled task_name, world_name;
  std::unique_ptr<Task> task;
  std::unique_ptr<Work> work;
  std::unique_ptr<World> world;
  int nodes = 1;

  // Whether this process speaks for all.
  [[nodiscard]] bool speaks() const { return world->first() == 0; }
};
// `nodes` replaces the world's own number unless it is empty. The seed draws the data.
Workload make_workload(const std::string& task, const std::string& world, std::optional<long> nodes,
                       long seed);
// The same task on the same nodes, with other data.
void draw_again(Workload& workload, long seed);

// One method trained on that.
struct Run {
  // Refuses what cannot run and describes the run; the method lives in it.
  Run(const Workload& workload, const std::string& name, const Recipe& recipe, const RunOptions& given);
  // Of parts that outlive it; options and names are still to be given.
  Run(const Method& trained_by, const Task& learnt, const Work& data, World& played_in);

  // Throws Error for options that do not fit, and warns of those that are legal but probably not meant.
  void set(const RunOptions& given);
  // Brings the processes together, which must be about to run the same.
  void meet() const;
  // Plays the nodes of this process. Every process has the summary; sinks are told by the one that speaks for
  // all, which asks for them when it begins to: others may take its place.
  using Sinks = std::function<std::span<Sink* const>()>;
  Summary train(const Sinks& sinks, const StopFlag& stop) const;
  Summary train(std::span<Sink* const> sinks, const StopFlag& stop) const {
    return train([&] { return sinks; }, stop);
  }

  const Method& method;
  const Task& task;
  const Work& work;
  World& world;
  std::shared_ptr<const Graph> graph;  // between the groups, shared by all nodes
  RunInfo info;
  RunOptions options;
  ModelStorage* storage = nullptr;  // where another program trains the model

 private:
  Run(const std::shared_ptr<const Method>& own, const Workload& workload);

  std::shared_ptr<const Method> own_;
};

// What a user should know about how a run went; empty if nothing.
std::string remark(const Summary& summary);

// How long a local step takes by a modelled clock, as the world's words say it; unknown where time is real or
// measured at every step.
double step_ms_of(const RunInfo& info);
// Processor time of a gradient on this machine: the median of a few.
double time_step(const Task& task, const Work& work, int nodes);
// Where a modelled clock has not been told how long a step of a network takes, it is told so now: as long as
// in the run that is gone on with, if that is known, or else as measured here. The workload has another world
// then, whose words say it. Returns what belongs below a table of its times; empty where there was nothing to
// find out.
std::string learn_step_time(Workload& workload, double earlier_ms = unknown);

// Adds up the numbers that every rank says.
std::vector<double> sum_over_ranks(World& world,
                                   const std::function<std::vector<double>(std::size_t rank)>& said);

}  // namespace tacit
