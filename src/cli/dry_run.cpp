#include "cli/dry_run.h"

#include <fmt/core.h>

#include <nlohmann/json.hpp>

#include "method/timetable.h"
#include "session/json.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

Footprint footprint_of(const Workload& workload, const Run& run) {
  const Horizon horizon{run.info.steps, workload.work->steps_per_epoch(), workload.nodes};
  return footprint(run.method, workload.task->layout(), workload.nodes, horizon);
}

}  // namespace

nlohmann::ordered_json plan_json(const Workload& workload, const Run& run) {
  const Footprint cost = footprint_of(workload, run);
  auto document = json_of(run.info);
  document.erase("step_ms");  // of a network only a run knows it
  auto& buffers = document["lanes"] = nlohmann::ordered_json::object();
  for (const auto& [name, bytes] : cost.buffers) buffers[name] = bytes;
  document["bytes_per_node"] = cost.bytes;
  document["messages_per_step"] = cost.messages_per_step;
  document["bytes_per_step"] = cost.bytes_per_step;
  document["period"] = cost.period;
  return document;
}

void print_plan(const Workload& workload, const Run& run, bool as_json) {
  if (as_json) return fmt::print("{}\n", text_of(plan_json(workload, run), 2));
  const RunInfo& info = run.info;
  const Footprint cost = footprint_of(workload, run);
  fmt::print("{} on {}, {} nodes in {}, {} steps, {} parameters\n\n", info.name, info.task, info.nodes,
             info.world, info.steps, info.parameters);
  Table buffers{{"buffer", "bytes a node"}, {}};
  for (const auto& [name, bytes] : cost.buffers) buffers.rows.push_back({name, std::to_string(bytes)});
  buffers.rows.push_back({"all", std::to_string(cost.bytes)});
  fmt::print("{}\n", print(buffers));
  fmt::print("messages a step and node  {}\n", cell(cost.messages_per_step));
  fmt::print("bytes a step and node     {}\n", cell(cost.bytes_per_step, 6));
  const char* note = run.method.schedule->adapts() ? " at first, and taken for all of the run here" : "";
  fmt::print("period                    {}{}\n\n",
             cost.period > 0 ? std::to_string(cost.period) : "no global averages", note);
  fmt::print("{}", print(info.recipe));
}

}  // namespace tacit::cli
