#include "session/script_options.h"

#include "base/error.h"
#include "method/method.h"

namespace tacit {

void check_script_options(const tcp::JobOptions& options) {
  if (options.min_machines < 0 || options.min_machines > options.machines)
    fail("--min-nodes must be between 1 and --nnodes {}, got {}", options.machines, options.min_machines);
  if (!(options.heartbeat_timeout_s > 0))
    fail("--heartbeat-timeout must be positive, got {}", options.heartbeat_timeout_s);
  if (options.trusts_network && options.emulates_link())
    fail("{} cannot limit the traffic of --trusted-network, which bypasses tacit; remove one of them",
         options.mbit > 0 ? "--mbit" : "--rtt-ms");
  if (options.trusts_network && options.min_machines > 0)
    fail(
        "with --trusted-network, a job cannot continue without a machine; use --max-restarts instead of "
        "--min-nodes");
  const MethodConfig method =
      make_method(load_script_recipe(options.method), [](const auto&) { return nullptr; });
  if (method.optimizer_state != OptimizerStatePolicy::keep)
    fail("sites do not share their optimizers' state; choose another --method");
  if (method.schedule->depends_on_run_length({.steps_per_epoch = options.steps_per_epoch}) &&
      options.steps == 0)
    fail("this method needs the number of optimizer steps; pass --steps before the script");
}

}  // namespace tacit
