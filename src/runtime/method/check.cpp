#include "algorithms/topology/analysis.h"
#include "base/error.h"
#include "method/round_schedule.h"
#include "method/task_traits.h"

namespace tacit {
namespace {

using Warnings = std::vector<std::string>;

struct CheckContext {
  const Method& method;
  const TaskTraits& task;
  int nodes;
  Warnings& warnings;

  [[nodiscard]] const Recipe& recipe() const { return method.recipe; }
  [[nodiscard]] int group_count() const { return nodes / static_cast<int>(method.recipe.group_size); }
  void warn(std::string text) const { warnings.push_back(std::move(text)); }
};

void check_nodes(const CheckContext& ctx) {
  const long group_size = ctx.recipe().group_size;
  if (ctx.nodes % group_size != 0) {
    fail("group_size: {} nodes cannot be split into groups of {}; use a divisor of {}", ctx.nodes, group_size,
         ctx.nodes);
  }
  const int group_count = ctx.nodes / static_cast<int>(group_size);
  if (const auto reason = ctx.method.topology->validate(group_count)) fail("{}", *reason);
  if (const auto hint = ctx.method.topology->warning(group_count)) ctx.warn(*hint);
}

void check_delay(const CheckContext& ctx) {
  const long delay = ctx.recipe().delay;
  if (delay == 0) return;
  if (!ctx.method.gossips() && !ctx.method.schedule->averages_parameters()) {
    fail("delay: there is no parameter round to delay; set a topology or a schedule, or delay = 0");
  }
  if (ctx.method.schedule->averages_parameters() && ctx.method.schedule->min_period() < delay) {
    fail("delay: {} steps exceed the shortest period, {}; use delay <= {}", delay,
         ctx.method.schedule->min_period(), ctx.method.schedule->min_period());
  }
  if (ctx.recipe().optimizer_state == "average") {
    fail("optimizer_state: \"average\" cannot be delayed; use \"keep\" or \"reset\", or delay = 0");
  }
}

void check_gossip_every(const CheckContext& ctx) {
  const long every = ctx.recipe().gossip_every;
  if (every == 1) return;
  if (!ctx.method.gossips()) fail("gossip_every: gossip is disabled; set a topology, or gossip_every = 1");
  if (ctx.recipe().delay > every) {
    fail("delay: {} steps exceed the {} steps between gossip rounds; use delay <= {}", ctx.recipe().delay,
         every, every);
  }
  const Schedule& schedule = *ctx.method.schedule;
  if (schedule.averages_parameters() && !schedule.is_adaptive() && every % schedule.min_period() == 0) {
    ctx.warn(
        fmt::format("gossip_every: a global average every {} steps replaces every gossip round; use a "
                    "smaller gossip_every",
                    schedule.min_period()));
  }
}

// With outer_on = "gossip" each node has its own anchor, which rules out features that need a shared one.
void check_outer_on_gossip(const CheckContext& ctx) {
  const Recipe& recipe = ctx.recipe();
  const Method& method = ctx.method;
  const auto reject = [](const char* problem, const char* fix) { fail("outer_on: {}; {}", problem, fix); };
  if (!method.gossips()) reject("gossip is disabled", "set a topology, or use outer_on = \"averages\"");
  if (!method.outer->needs_anchor())
    reject("plain averaging has no outer step", "use outer = \"heavy_ball\"");
  if (recipe.delay > 0) reject("the outer step does not support delayed rounds", "use delay = 0");
  if (method.correction != Correction::none)
    reject("bias corrections cannot account for an outer step", "use correction = \"none\"");
  if (recipe.merge > 0 || recipe.outer_every > 1)
    reject("every round must be applied in full", "use merge = 0, outer_every = 1");
  if (method.averages_differences())
    reject("nodes have no common anchor to compute differences from", "use global_codec = \"dense\"");
  if (method.schedule->wants_consensus_distance())
    reject("nodes have no common anchor to measure consensus distance from", "use schedule = \"every\"");
  if (method.outer->wants_sent() && method.gossip_mode() != GossipMode::exact)
    reject("this outer optimizer needs exact messages", "use codec = \"dense\"");
  if (method.topology->build(ctx.group_count())->stochasticity() == Stochasticity::columns)
    reject("push-sum topologies are not supported", "use topology = \"one_peer\"");
  const bool regular =
      recipe.schedule.name == "every" && method.schedule->min_period() % recipe.gossip_every == 0;
  if (method.schedule->averages_parameters() && !regular) {
    fail(
        "schedule: an average after {} steps would interrupt the {} steps between gossip rounds; use "
        "schedule = \"every({})\"",
        method.schedule->min_period(), recipe.gossip_every, 10 * recipe.gossip_every);
  }
}

void check_outer(const CheckContext& ctx) {
  const Recipe& recipe = ctx.recipe();
  const bool averages = ctx.method.schedule->averages_parameters();
  if (ctx.method.outer_on == OuterOn::gossip) {
    check_outer_on_gossip(ctx);
  } else if (ctx.method.outer->wants_sent()) {
    fail("outer: {} applies only to gossip rounds; use outer_on = \"gossip\"", recipe.outer.name);
  } else if (ctx.method.outer->needs_anchor() && !averages) {
    fail("outer: {} applies to global averages, but the schedule has none; add schedule = \"every(48)\"",
         recipe.outer.name);
  }
  if (recipe.outer_every > 1 && !ctx.method.outer->needs_anchor()) {
    fail("outer_every: plain averaging has no outer step; set outer = \"slowmo\", or outer_every = 1");
  }
  if (recipe.optimizer_state != "keep" && !averages) {
    fail("optimizer_state: \"{}\" applies at global averages, but the schedule has none; use \"keep\"",
         recipe.optimizer_state);
  }
  if (recipe.optimizer_state != "keep" && ctx.method.inner->num_buffers() == 0) {
    ctx.warn(
        fmt::format("optimizer_state: {} has no state to {}", recipe.inner.name, recipe.optimizer_state));
  }
  if (ctx.method.outer->num_buffers() > 0 && ctx.method.schedule->is_adaptive()) {
    ctx.warn(fmt::format(
        "outer: {} assumes a constant period, but {} changes it; use a fixed period, or momentum=0",
        recipe.outer.name, recipe.schedule.name));
  }
  const long outer_period = ctx.method.outer_on == OuterOn::gossip ? recipe.gossip_every
                            : averages ? ctx.method.schedule->min_period() * recipe.outer_every
                                       : 0;
  if (ctx.method.outer->num_buffers() > 0 && outer_period > 0 && outer_period <= 6) {
    ctx.warn(
        fmt::format("outer: {} every {} steps compounds with the inner momentum and has reduced accuracy in "
                    "experiments; use a period of at least 12",
                    recipe.outer.name, outer_period));
  }
}

void check_gradients(const CheckContext& ctx) {
  if (ctx.method.schedule->averages_gradients() && !ctx.method.schedule->averages_parameters() &&
      !ctx.method.all_reduces_gradients() && !ctx.method.gossips()) {
    ctx.warn(
        "schedule: nothing is averaged after the warm-up, so the models drift apart; use then=every(16)");
  }
  if (ctx.method.all_reduces_gradients() && ctx.recipe().group_size > 1) {
    ctx.warn("group_size: groups have no effect, because gradients are already averaged over all nodes");
  }
  // Corrected gradients differ between nodes; averaged gradients do not.
  if (!ctx.method.all_reduces_gradients() || ctx.method.gradients->decodes_correction) return;
  if (ctx.method.gossips()) {
    ctx.warn(
        "gradients are averaged over all nodes, so the models are already identical and the topology only "
        "adds traffic");
  }
  const bool averages =
      ctx.method.schedule->averages_parameters() || ctx.method.schedule->averages_gradients();
  if (averages && !ctx.method.outer->needs_anchor()) {
    ctx.warn(
        "gradients are averaged over all nodes, so the models are already identical and the schedule only "
        "adds traffic");
  }
}

void check_schedule(const CheckContext& ctx) {
  const std::string& name = ctx.recipe().schedule.name;
  if (ctx.task.copies() > 1 && ctx.method.schedule->is_adaptive()) {
    fail("schedule: {} adapts to the run, so {} stacked trials would influence each other; use trials=1",
         name, ctx.task.copies());
  }
  if (ctx.method.schedule->wants_consensus_distance() && ctx.method.gossips()) {
    ctx.warn(
        fmt::format("schedule: {} attributes the consensus distance to local steps alone, but gossip reduces "
                    "it; periods will be longer than without a topology",
                    name));
  }
}

void check_communication(const CheckContext& ctx) {
  const bool communicates =
      ctx.method.has_global_rounds() || ctx.method.gossips() || ctx.method.schedule->averages_gradients();
  if (ctx.nodes > 1 && !communicates) {
    ctx.warn("nothing is communicated, so every node trains alone; set gradients, a topology or a schedule");
  }
  const std::string& name = ctx.recipe().topology.name;
  if (ctx.nodes >= 64 && (name == "ring" || name == "grid") && !ctx.method.schedule->averages_parameters()) {
    ctx.warn(fmt::format(
        "topology: {} nodes on a {} reach consensus very slowly; add schedule = \"every({})\" (Gossip-PGA)",
        ctx.nodes, name, 16));
  }
}

constexpr std::size_t small_model_size = 100;

bool is_dense(const Codec& codec) {
  return codec.element_type == DType::float32;
}

void check_two_means(const CheckContext& ctx) {
  const std::string& name = ctx.recipe().gradients.name;
  const bool models_mix = ctx.method.schedule->averages_parameters() || ctx.method.gossips();
  if (ctx.nodes > 1 && !models_mix) {
    ctx.warn(
        fmt::format("gradients: {} corrects each gradient by only a few means, so the models drift apart as "
                    "if trained independently; add schedule = \"every(16)\"",
                    name));
  }
  if (!ctx.task.is_iid()) {
    ctx.warn(
        fmt::format("gradients: this task has non-IID data, and with {} each node fits its own shard; "
                    "average the models often, or use topk",
                    name));
  }
}

// A delayed round all-gathers whole messages, and n - 1 of them can exceed the traffic of a dense all-reduce.
void check_gathered(const CheckContext& ctx, const Codec& codec) {
  if (codec.element_type || codec.is_summable || ctx.nodes < 2 || ctx.recipe().delay == 0) return;
  const Layout layout = ctx.task.layout();
  const auto dense = static_cast<double>(layout.size() * sizeof(float));
  const double gathered = static_cast<double>(codec.message_bytes(layout)) * (ctx.nodes - 1);
  const double averaged = 2.0 * (ctx.nodes - 1) / ctx.nodes * dense;
  if (gathered < averaged) return;
  ctx.warn(
      fmt::format("global_codec: messages cannot be summed, so a delayed round gathers {} of them: {:.0f} "
                  "bytes per round, whereas a dense average needs {:.0f}; use delay = 0, compress more, or "
                  "use randk, powersgd or bf16",
                  ctx.nodes - 1, gathered, averaged));
}

// Public copies track only the fraction of a change that the codec preserves.
void check_step_size(const CheckContext& ctx, double contraction) {
  const Recipe& recipe = ctx.recipe();
  if (recipe.consensus_step_size <= contraction) return;
  if (contraction < 0.001) {
    fail(
        "codec: the compression error of {} exceeds the signal, so gossip diverges at any step size; "
        "compress less",
        print(recipe.codec));
  }
  ctx.warn(
      fmt::format("consensus_step_size: {} exceeds the fraction of a change that {} preserves, so gossip may "
                  "diverge; use consensus_step_size = {:.2g} or less",
                  recipe.consensus_step_size, print(recipe.codec), 0.8 * contraction));
}

void check_gradient_codec(const CheckContext& ctx) {
  if (!ctx.method.all_reduces_gradients()) return;
  const Codec& codec = *ctx.method.gradients;
  const std::string& name = ctx.recipe().gradients.name;
  if (codec.decodes_correction) check_two_means(ctx);
  if ((codec.decodes_correction || name == "sign") && ctx.task.layout().size() < small_model_size) {
    ctx.warn(fmt::format(
        "gradients: {} sends a mean over only {} elements, which is too noisy; it needs a larger model", name,
        ctx.task.layout().size()));
  }
  if (codec.element_type == DType::fp16) {
    ctx.warn("gradients: fp16 underflows below 6e-8 and saturates at 65504; scale the loss, or use bf16");
  }
}

void check_gossip_codec(const CheckContext& ctx) {
  const Recipe& recipe = ctx.recipe();
  const Codec& codec = *ctx.method.codec;
  if (recipe.consensus_step_size == 0)
    fail("consensus_step_size: 0 disables mixing; use a value above 0 and at most 1");
  if (!ctx.method.gossips()) {
    if (!is_dense(codec))
      fail("codec: {} compresses gossip, which is disabled; set a topology", recipe.codec.name);
    if (recipe.consensus_step_size < 1)
      fail("consensus_step_size: {} applies to gossip, which is disabled; set a topology",
           recipe.consensus_step_size);
    return;
  }
  const auto graph = ctx.method.topology->build(ctx.group_count());
  if (recipe.consensus_step_size < 1 && graph->stochasticity() == Stochasticity::columns) {
    fail("consensus_step_size: {} is incompatible with push-sum; use consensus_step_size = 1 on {}",
         recipe.consensus_step_size, recipe.topology.name);
  }
  if (ctx.method.gossip_mode() == GossipMode::quantized) {
    ctx.warn(fmt::format(
        "codec: {} rounds every message; the mean is preserved, but the models agree only to its precision",
        recipe.codec.name));
  }
  if (ctx.method.gossip_mode() != GossipMode::choco) return;
  if (codec.decodes_correction || codec.num_passes > 1) {
    fail("codec: {} is for gradients; for gossip use topk, qsgd, sign, int8 or bf16", recipe.codec.name);
  }
  if (!ctx.method.topology->is_static() || graph->stochasticity() == Stochasticity::columns ||
      !symmetric(*graph, ctx.group_count())) {
    fail(
        "codec: {} uses CHOCO-SGD, which needs the same symmetric weights in every round, unlike {}; use "
        "ring, torus or hypercube, or codec = \"bf16\"",
        recipe.codec.name, recipe.topology.name);
  }
  if (recipe.delay > 0)
    fail("delay: CHOCO-SGD does not support delayed rounds; use delay = 0 or codec = \"bf16\"");
  check_step_size(ctx, codec.contraction(ctx.task.layout()));
}

void check_global_codec(const CheckContext& ctx) {
  const Recipe& recipe = ctx.recipe();
  const Codec& codec = *ctx.method.global_codec;
  if (is_dense(codec)) return;
  const std::string& name = recipe.global_codec.name;
  if (!ctx.method.schedule->averages_parameters()) {
    fail(
        "global_codec: {} compresses global averages, but the schedule has none; add schedule = "
        "\"every(16)\"",
        name);
  }
  const bool exact =
      codec.element_type || (!codec.is_summable && codec.contraction(ctx.task.layout()) >= 0.99);
  if (ctx.method.schedule->wants_consensus_distance() && !exact) {
    fail(
        "global_codec: {} needs nearly exact averages to measure consensus distance, and {} is too lossy; "
        "use int8, bf16 or dense",
        recipe.schedule.name, name);
  }
  if (codec.decodes_correction) {
    fail("global_codec: {} corrects gradients and cannot encode a model; use int8, qsgd or topk", name);
  }
  if (recipe.delay > 0 && codec.num_passes > 1) {
    fail("delay: {} needs two passes and cannot be delayed; use delay = 0, or another global_codec", name);
  }
  check_gathered(ctx, codec);
}

// The eigenvalues of W must exceed -1/3. A smaller consensus step size moves them toward 1.
void check_diffusion(const CheckContext& ctx) {
  const Recipe& recipe = ctx.recipe();
  const auto graph = ctx.method.topology->build(ctx.group_count());
  const bool is_static = ctx.method.topology->is_static() && graph->stochasticity() == Stochasticity::doubly;
  if (!is_static || !symmetric(*graph, ctx.group_count())) {
    fail(
        "correction: d2 needs the same symmetric weights in every round, unlike {}; use ring, torus or "
        "hypercube, or correction = \"tracking\"",
        recipe.topology.name);
  }
  const double smallest =
      1 - recipe.consensus_step_size * (1 - smallest_eigenvalue(*graph, ctx.group_count()));
  if (smallest < -1.0 / 3 + 1e-6) {
    fail(
        "correction: d2 is unstable with an eigenvalue of {:.3f} on {} ({} nodes), which must exceed -1/3; "
        "use consensus_step_size = 0.5",
        smallest, recipe.topology.name, ctx.group_count());
  }
}

void check_correction(const CheckContext& ctx) {
  const Recipe& recipe = ctx.recipe();
  if (ctx.method.correction == Correction::none) return;
  if (!ctx.method.gossips()) {
    fail("correction: {} applies to gossip, which is disabled; set a topology", recipe.correction);
  }
  if (ctx.method.all_reduces_gradients()) {
    fail(
        "correction: gradients are averaged over all nodes, so there is no bias to correct; use correction = "
        "\"none\"");
  }
  if (recipe.delay > 0)
    fail("correction: {} does not support delayed rounds; use delay = 0", recipe.correction);
  if (ctx.method.gossip_mode() != GossipMode::exact) {
    fail("correction: {} needs exact messages; use codec = \"dense\"", recipe.correction);
  }
  if (ctx.method.correction == Correction::d2) check_diffusion(ctx);
  if (ctx.method.topology->build(ctx.group_count())->stochasticity() == Stochasticity::columns) {
    ctx.warn(
        "correction: tracking on a directed graph is stable only at low learning rates; try inner = "
        "\"sgd(lr=0.02)\"");
  }
  if (ctx.method.inner->num_buffers() > 0) {
    ctx.warn(fmt::format("correction: {} has no convergence guarantee with momentum; plain sgd is safe",
                         recipe.correction));
  }
  if (ctx.task.is_iid()) {
    ctx.warn(
        fmt::format("correction: this task has IID data, on which {} has no benefit", recipe.correction));
  }
}

void check_fragments(const CheckContext& ctx) {
  const Recipe& recipe = ctx.recipe();
  const long count = recipe.fragments;
  if (recipe.merge > 0 && !ctx.method.schedule->averages_parameters()) {
    fail("merge: applies at global averages, but the schedule has none; add schedule = \"every(16)\"");
  }
  if (recipe.merge == 1) fail("merge: 1 would discard every average; use a value below 1");
  if (count == 1) return;
  const auto reject = [](const char* problem, const char* fix) { fail("fragments: {}; {}", problem, fix); };
  if (recipe.schedule.name != "every") reject("a fixed period is required", "use schedule = \"every(16)\"");
  const long period = ctx.method.schedule->min_period();
  if (period % count != 0) {
    fail("fragments: {} does not divide the period {}; use schedule = \"every({})\"", count, period,
         (period / count + 1) * count);
  }
  if (recipe.delay > period / count) {
    fail("delay: {} steps exceed the {} steps between fragments; use delay <= {}", recipe.delay,
         period / count, period / count);
  }
  if (ctx.method.gossips())
    reject("gossip mixes the whole model and is not supported", "use topology = \"none\"");
  if (recipe.outer_every > 1)
    reject("each fragment takes an outer step at every average", "use outer_every = 1");
  if (recipe.optimizer_state != "keep")
    reject("the inner optimizer's state is not fragmented", "use optimizer_state = \"keep\"");
  if (count > static_cast<long>(ctx.task.layout().size()))
    reject("there are more fragments than parameters", "use fewer fragments");
  if (recipe.delay > 0 && recipe.merge == 0) {
    ctx.warn("fragments: local updates made while a fragment is in flight are discarded; use merge = 0.5");
  }
}

}  // namespace

std::vector<std::string> check(const Method& method, const TaskTraits& task, int nodes) {
  Warnings warnings;
  const CheckContext ctx{method, task, nodes, warnings};
  check_nodes(ctx);
  check_delay(ctx);
  check_gossip_every(ctx);
  check_outer(ctx);
  check_gradients(ctx);
  check_schedule(ctx);
  check_gradient_codec(ctx);
  check_gossip_codec(ctx);
  check_global_codec(ctx);
  check_correction(ctx);
  check_fragments(ctx);
  check_communication(ctx);
  return warnings;
}

}  // namespace tacit
