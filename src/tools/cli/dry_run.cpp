#include "cli/dry_run.h"

#include <fmt/core.h>

#include <nlohmann/json.hpp>

#include "method/communication_plan.h"
#include "runner/table.h"
#include "session/json.h"

namespace tacit::cli {
namespace {

Footprint run_footprint(const Workload& workload, const Run& run) {
  const Horizon horizon{run.info.steps, workload.shards->steps_per_epoch(), workload.nodes};
  return footprint(run.method, workload.task->layout(), workload.nodes, horizon);
}

}  // namespace

nlohmann::ordered_json dry_run_json(const Workload& workload, const Run& run) {
  const Footprint cost = run_footprint(workload, run);
  auto document = to_json_value(run.info);
  document.erase("step_ms");  // only known once a model has been timed
  auto& buffers = document["buffers"] = nlohmann::ordered_json::object();
  for (const auto& [name, bytes] : cost.buffers) buffers[name] = bytes;
  document["bytes_per_node"] = cost.bytes;
  document["messages_per_step"] = cost.messages_per_step;
  document["bytes_per_step"] = cost.bytes_per_step;
  document["period"] = cost.period;
  return document;
}

void print_dry_run(const Workload& workload, const Run& run, bool as_json) {
  if (as_json) return fmt::print("{}\n", dump_json(dry_run_json(workload, run), 2));
  const RunInfo& info = run.info;
  const Footprint cost = run_footprint(workload, run);
  fmt::print("{} on {}, {} nodes on backend {}, {} steps, {} parameters\n\n", info.name, info.task,
             info.nodes, info.backend, info.steps, info.parameters);
  Table buffers{{"buffer", "bytes/node"}, {}};
  for (const auto& [name, bytes] : cost.buffers) buffers.rows.push_back({name, std::to_string(bytes)});
  buffers.rows.push_back({"total", std::to_string(cost.bytes)});
  fmt::print("{}\n", print(buffers));
  fmt::print("messages/step/node  {}\n", format_cell(cost.messages_per_step));
  fmt::print("bytes/step/node     {}\n", format_cell(cost.bytes_per_step, 6));
  const char* note =
      run.method.schedule->is_adaptive ? " (initial value; assumed constant in this estimate)" : "";
  fmt::print("period              {}{}\n\n",
             cost.period > 0 ? std::to_string(cost.period) : "no global averages", note);
  fmt::print("{}", print(info.recipe));
}

}  // namespace tacit::cli
