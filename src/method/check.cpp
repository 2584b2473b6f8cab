#include "base/error.h"
#include "method/round_schedule.h"
#include "method/task_traits.h"
#include "topology/analysis.h"

namespace tacit {
namespace {

using Warnings = std::vector<std::string>;

struct Checked {
  const Method& method;
  const TaskTraits& task;
  int nodes;
  Warnings& warnings;

  [[nodiscard]] const Recipe& recipe() const { return method.recipe; }
  [[nodiscard]] int seats() const { return nodes / static_cast<int>(method.recipe.groups); }
  void warn(std::string text) const { warnings.push_back(std::move(text)); }
};

void check_nodes(const Checked& now) {
  const long groups = now.recipe().groups;
  if (now.nodes % groups != 0) {
    fail("group_size: {} nodes cannot be split into groups of {}; use a divisor of {}", now.nodes, groups,
         now.nodes);
  }
  const int seats = now.nodes / static_cast<int>(groups);
  if (const auto reason = now.method.topology->refuses(seats)) fail("{}", *reason);
  if (const auto hint = now.method.topology->warns(seats)) now.warn(*hint);
}

void check_lag(const Checked& now) {
  const long lag = now.recipe().lag;
  if (lag == 0) return;
  if (!now.method.gossips() && !now.method.schedule->averages()) {
    fail("delay: there is no parameter round to delay; set a topology or a schedule, or delay = 0");
  }
  if (now.method.schedule->averages() && now.method.schedule->shortest() < lag) {
    fail("delay: {} steps exceed the shortest period, {}; use delay <= {}", lag,
         now.method.schedule->shortest(), now.method.schedule->shortest());
  }
  if (now.recipe().momentum == "average") {
    fail("optimizer_state: \"average\" cannot be delayed; use \"keep\" or \"reset\", or delay = 0");
  }
}

void check_gossip_every(const Checked& now) {
  const long every = now.recipe().gossip_every;
  if (every == 1) return;
  if (!now.method.gossips()) fail("gossip_every: gossip is disabled; set a topology, or gossip_every = 1");
  if (now.recipe().lag > every) {
    fail("delay: {} steps exceed the {} steps between gossip rounds; use delay <= {}", now.recipe().lag,
         every, every);
  }
  const Schedule& schedule = *now.method.schedule;
  if (schedule.averages() && !schedule.adapts() && every % schedule.shortest() == 0) {
    now.warn(
        fmt::format("gossip_every: a global average every {} steps replaces every gossip round; use a "
                    "smaller gossip_every",
                    schedule.shortest()));
  }
}

// With outer_on = "gossip" each node has its own anchor, which rules out features that need a shared one.
void check_outer_on_gossip(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const Method& method = now.method;
  const auto refuse = [](const char* what, const char* instead) { fail("outer_on: {}; {}", what, instead); };
  if (!method.gossips()) refuse("gossip is disabled", "set a topology, or use outer_on = \"averages\"");
  if (!method.outer->anchored()) refuse("plain averaging has no outer step", "use outer = \"heavy_ball\"");
  if (recipe.lag > 0) refuse("the outer step does not support delayed rounds", "use delay = 0");
  if (method.correct != Correct::none)
    refuse("bias corrections cannot account for an outer step", "use correction = \"none\"");
  if (recipe.merge > 0 || recipe.outer_every > 1)
    refuse("every round must be applied in full", "use merge = 0, outer_every = 1");
  if (method.averages_differences())
    refuse("nodes have no common anchor to compute differences from", "use global_codec = \"dense\"");
  if (method.schedule->wants_spread())
    refuse("nodes have no common anchor to measure consensus distance from", "use schedule = \"every\"");
  if (method.outer->wants_sent() && method.gossip_mode() != GossipMode::exact)
    refuse("this outer optimizer needs exact messages", "use codec = \"dense\"");
  if (method.topology->on(now.seats())->stochasticity() == Stochasticity::columns)
    refuse("push-sum topologies are not supported", "use topology = \"one_peer\"");
  const bool regular =
      recipe.schedule.name == "every" && method.schedule->shortest() % recipe.gossip_every == 0;
  if (method.schedule->averages() && !regular) {
    fail(
        "schedule: an average after {} steps would interrupt the {} steps between gossip rounds; use "
        "schedule = \"every({})\"",
        method.schedule->shortest(), recipe.gossip_every, 10 * recipe.gossip_every);
  }
}

void check_outer(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const bool averages = now.method.schedule->averages();
  if (now.method.outer_on == OuterOn::gossip) {
    check_outer_on_gossip(now);
  } else if (now.method.outer->wants_sent()) {
    fail("outer: {} applies only to gossip rounds; use outer_on = \"gossip\"", recipe.outer.name);
  } else if (now.method.outer->anchored() && !averages) {
    fail("outer: {} applies to global averages, but the schedule has none; add schedule = \"every(48)\"",
         recipe.outer.name);
  }
  if (recipe.outer_every > 1 && !now.method.outer->anchored()) {
    fail("outer_every: plain averaging has no outer step; set outer = \"slowmo\", or outer_every = 1");
  }
  if (recipe.momentum != "keep" && !averages) {
    fail("optimizer_state: \"{}\" applies at global averages, but the schedule has none; use \"keep\"",
         recipe.momentum);
  }
  if (recipe.momentum != "keep" && now.method.inner->buffers() == 0) {
    now.warn(fmt::format("optimizer_state: {} has no state to {}", recipe.inner.name, recipe.momentum));
  }
  if (now.method.outer->buffers() > 0 && now.method.schedule->adapts()) {
    now.warn(fmt::format(
        "outer: {} assumes a constant period, but {} changes it; use a fixed period, or momentum=0",
        recipe.outer.name, recipe.schedule.name));
  }
  const long outer_period = now.method.outer_on == OuterOn::gossip ? recipe.gossip_every
                            : averages ? now.method.schedule->shortest() * recipe.outer_every
                                       : 0;
  if (now.method.outer->buffers() > 0 && outer_period > 0 && outer_period <= 6) {
    now.warn(
        fmt::format("outer: {} every {} steps compounds with the inner momentum and has reduced accuracy in "
                    "experiments; use a period of at least 12",
                    recipe.outer.name, outer_period));
  }
}

void check_gradients(const Checked& now) {
  if (now.method.schedule->averages_gradients() && !now.method.schedule->averages() &&
      !now.method.shares_gradients() && !now.method.gossips()) {
    now.warn(
        "schedule: nothing is averaged after the warm-up, so the models drift apart; use then=every(16)");
  }
  if (now.method.shares_gradients() && now.recipe().groups > 1) {
    now.warn("group_size: groups have no effect, because gradients are already averaged over all nodes");
  }
  // Corrected gradients differ between nodes; averaged gradients do not.
  if (!now.method.shares_gradients() || now.method.gradients->corrects()) return;
  if (now.method.gossips()) {
    now.warn(
        "gradients are averaged over all nodes, so the models are already identical and the topology only "
        "adds traffic");
  }
  const bool averages = now.method.schedule->averages() || now.method.schedule->averages_gradients();
  if (averages && !now.method.outer->anchored()) {
    now.warn(
        "gradients are averaged over all nodes, so the models are already identical and the schedule only "
        "adds traffic");
  }
}

void check_schedule(const Checked& now) {
  const std::string& name = now.recipe().schedule.name;
  if (now.task.copies() > 1 && now.method.schedule->adapts()) {
    fail("schedule: {} adapts to the run, so {} stacked trials would influence each other; use trials=1",
         name, now.task.copies());
  }
  if (now.method.schedule->wants_spread() && now.method.gossips()) {
    now.warn(
        fmt::format("schedule: {} attributes the consensus distance to local steps alone, but gossip reduces "
                    "it; periods will be longer than without a topology",
                    name));
  }
}

void check_use(const Checked& now) {
  const bool shares =
      now.method.heard_by_all() || now.method.gossips() || now.method.schedule->averages_gradients();
  if (now.nodes > 1 && !shares) {
    now.warn("nothing is communicated, so every node trains alone; set gradients, a topology or a schedule");
  }
  const std::string& name = now.recipe().topology.name;
  if (now.nodes >= 64 && (name == "ring" || name == "grid") && !now.method.schedule->averages()) {
    now.warn(fmt::format(
        "topology: {} nodes on a {} reach consensus very slowly; add schedule = \"every({})\" (Gossip-PGA)",
        now.nodes, name, 16));
  }
}

constexpr std::size_t few_parameters = 100;

bool is_dense(const Codec& codec) {
  return codec.element_type() == Number::float32;
}

void check_two_means(const Checked& now) {
  const std::string& name = now.recipe().gradients.name;
  const bool models_meet = now.method.schedule->averages() || now.method.gossips();
  if (now.nodes > 1 && !models_meet) {
    now.warn(
        fmt::format("gradients: {} corrects each gradient by only a few means, so the models drift apart as "
                    "if trained independently; add schedule = \"every(16)\"",
                    name));
  }
  if (!now.task.alike()) {
    now.warn(
        fmt::format("gradients: this task has non-IID data, and with {} each node fits its own shard; "
                    "average the models often, or use topk",
                    name));
  }
}

// A delayed round all-gathers whole messages, and n - 1 of them can exceed the traffic of a dense all-reduce.
void check_gathered(const Checked& now, const Codec& codec) {
  if (codec.element_type() || codec.summable() || now.nodes < 2 || now.recipe().lag == 0) return;
  const Layout layout = now.task.layout();
  const auto dense = static_cast<double>(layout.size() * sizeof(float));
  const double gathered = static_cast<double>(codec.bytes(layout)) * (now.nodes - 1);
  const double averaged = 2.0 * (now.nodes - 1) / now.nodes * dense;
  if (gathered < averaged) return;
  now.warn(
      fmt::format("global_codec: messages cannot be summed, so a delayed round gathers {} of them: {:.0f} "
                  "bytes per round, whereas a dense average needs {:.0f}; use delay = 0, compress more, or "
                  "use randk, powersgd or bf16",
                  now.nodes - 1, gathered, averaged));
}

// Public copies track only the fraction of a change that the codec preserves.
void check_step_size(const Checked& now, double says) {
  const Recipe& recipe = now.recipe();
  if (recipe.consensus_step_size <= says) return;
  if (says < 0.001) {
    fail(
        "codec: the compression error of {} exceeds the signal, so gossip diverges at any step size; "
        "compress less",
        print(recipe.codec));
  }
  now.warn(
      fmt::format("consensus_step_size: {} exceeds the fraction of a change that {} preserves, so gossip may "
                  "diverge; use consensus_step_size = {:.2g} or less",
                  recipe.consensus_step_size, print(recipe.codec), 0.8 * says));
}

void check_gradient_codec(const Checked& now) {
  if (!now.method.shares_gradients()) return;
  const Codec& codec = *now.method.gradients;
  const std::string& name = now.recipe().gradients.name;
  if (codec.corrects()) check_two_means(now);
  if ((codec.corrects() || name == "sign") && now.task.layout().size() < few_parameters) {
    now.warn(fmt::format(
        "gradients: {} sends a mean over only {} elements, which is too noisy; it needs a larger model", name,
        now.task.layout().size()));
  }
  if (codec.element_type() == Number::fp16) {
    now.warn("gradients: fp16 underflows below 6e-8 and saturates at 65504; scale the loss, or use bf16");
  }
}

void check_gossip_codec(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const Codec& codec = *now.method.codec;
  if (recipe.consensus_step_size == 0)
    fail("consensus_step_size: 0 disables mixing; use a value above 0 and at most 1");
  if (!now.method.gossips()) {
    if (!is_dense(codec))
      fail("codec: {} compresses gossip, which is disabled; set a topology", recipe.codec.name);
    if (recipe.consensus_step_size < 1)
      fail("consensus_step_size: {} applies to gossip, which is disabled; set a topology",
           recipe.consensus_step_size);
    return;
  }
  const auto graph = now.method.topology->on(now.seats());
  if (recipe.consensus_step_size < 1 && graph->stochasticity() == Stochasticity::columns) {
    fail("consensus_step_size: {} is incompatible with push-sum; use consensus_step_size = 1 on {}",
         recipe.consensus_step_size, recipe.topology.name);
  }
  if (now.method.gossip_mode() == GossipMode::quantised) {
    now.warn(fmt::format(
        "codec: {} rounds every message; the mean is preserved, but the models agree only to its precision",
        recipe.codec.name));
  }
  if (now.method.gossip_mode() != GossipMode::choco) return;
  if (codec.corrects() || codec.passes() > 1) {
    fail("codec: {} is for gradients; for gossip use topk, qsgd, sign, int8 or bf16", recipe.codec.name);
  }
  if (!now.method.topology->fixed() || graph->stochasticity() == Stochasticity::columns ||
      !symmetric(*graph, now.seats())) {
    fail(
        "codec: {} uses CHOCO-SGD, which needs the same symmetric weights in every round, unlike {}; use "
        "ring, torus or hypercube, or codec = \"bf16\"",
        recipe.codec.name, recipe.topology.name);
  }
  if (recipe.lag > 0)
    fail("delay: CHOCO-SGD does not support delayed rounds; use delay = 0 or codec = \"bf16\"");
  check_step_size(now, codec.contraction(now.task.layout()));
}

void check_global_codec(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const Codec& codec = *now.method.global_codec;
  if (is_dense(codec)) return;
  const std::string& name = recipe.global_codec.name;
  if (!now.method.schedule->averages()) {
    fail(
        "global_codec: {} compresses global averages, but the schedule has none; add schedule = "
        "\"every(16)\"",
        name);
  }
  const bool exact =
      codec.element_type() || (!codec.summable() && codec.contraction(now.task.layout()) >= 0.99);
  if (now.method.schedule->wants_spread() && !exact) {
    fail(
        "global_codec: {} needs nearly exact averages to measure consensus distance, and {} is too lossy; "
        "use int8, bf16 or dense",
        recipe.schedule.name, name);
  }
  if (codec.corrects()) {
    fail("global_codec: {} corrects gradients and cannot encode a model; use int8, qsgd or topk", name);
  }
  if (recipe.lag > 0 && codec.passes() > 1) {
    fail("delay: {} needs two passes and cannot be delayed; use delay = 0, or another global_codec", name);
  }
  check_gathered(now, codec);
}

// The eigenvalues of W must exceed -1/3. A smaller consensus step size moves them toward 1.
void check_diffusion(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const auto graph = now.method.topology->on(now.seats());
  const bool steady = now.method.topology->fixed() && graph->stochasticity() == Stochasticity::doubly;
  if (!steady || !symmetric(*graph, now.seats())) {
    fail(
        "correction: d2 needs the same symmetric weights in every round, unlike {}; use ring, torus or "
        "hypercube, or correction = \"tracking\"",
        recipe.topology.name);
  }
  const double smallest = 1 - recipe.consensus_step_size * (1 - smallest_eigenvalue(*graph, now.seats()));
  if (smallest < -1.0 / 3 + 1e-6) {
    fail(
        "correction: d2 is unstable with an eigenvalue of {:.3f} on {} ({} nodes), which must exceed -1/3; "
        "use consensus_step_size = 0.5",
        smallest, recipe.topology.name, now.seats());
  }
}

void check_correction(const Checked& now) {
  const Recipe& recipe = now.recipe();
  if (now.method.correct == Correct::none) return;
  if (!now.method.gossips()) {
    fail("correction: {} applies to gossip, which is disabled; set a topology", recipe.correct);
  }
  if (now.method.shares_gradients()) {
    fail(
        "correction: gradients are averaged over all nodes, so there is no bias to correct; use correction = "
        "\"none\"");
  }
  if (recipe.lag > 0) fail("correction: {} does not support delayed rounds; use delay = 0", recipe.correct);
  if (now.method.gossip_mode() != GossipMode::exact) {
    fail("correction: {} needs exact messages; use codec = \"dense\"", recipe.correct);
  }
  if (now.method.correct == Correct::d2) check_diffusion(now);
  if (now.method.topology->on(now.seats())->stochasticity() == Stochasticity::columns) {
    now.warn(
        "correction: tracking on a directed graph is stable only at low learning rates; try inner = "
        "\"sgd(lr=0.02)\"");
  }
  if (now.method.inner->buffers() > 0) {
    now.warn(fmt::format("correction: {} has no convergence guarantee with momentum; plain sgd is safe",
                         recipe.correct));
  }
  if (now.task.alike()) {
    now.warn(fmt::format("correction: this task has IID data, on which {} has no benefit", recipe.correct));
  }
}

void check_fragments(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const long count = recipe.fragments;
  if (recipe.merge > 0 && !now.method.schedule->averages()) {
    fail("merge: applies at global averages, but the schedule has none; add schedule = \"every(16)\"");
  }
  if (recipe.merge == 1) fail("merge: 1 would discard every average; use a value below 1");
  if (count == 1) return;
  const auto refuse = [](const char* what, const char* instead) { fail("fragments: {}; {}", what, instead); };
  if (recipe.schedule.name != "every") refuse("a fixed period is required", "use schedule = \"every(16)\"");
  const long period = now.method.schedule->shortest();
  if (period % count != 0) {
    fail("fragments: {} does not divide the period {}; use schedule = \"every({})\"", count, period,
         (period / count + 1) * count);
  }
  if (recipe.lag > period / count) {
    fail("delay: {} steps exceed the {} steps between fragments; use delay <= {}", recipe.lag, period / count,
         period / count);
  }
  if (now.method.gossips())
    refuse("gossip mixes the whole model and is not supported", "use topology = \"none\"");
  if (recipe.outer_every > 1)
    refuse("each fragment takes an outer step at every average", "use outer_every = 1");
  if (recipe.momentum != "keep")
    refuse("the inner optimizer's state is not fragmented", "use optimizer_state = \"keep\"");
  if (count > static_cast<long>(now.task.layout().size()))
    refuse("there are more fragments than parameters", "use fewer fragments");
  if (recipe.lag > 0 && recipe.merge == 0) {
    now.warn("fragments: local updates made while a fragment is in flight are discarded; use merge = 0.5");
  }
}

}  // namespace

std::vector<std::string> check(const Method& method, const TaskTraits& task, int nodes) {
  Warnings warnings;
  const Checked now{method, task, nodes, warnings};
  check_nodes(now);
  check_lag(now);
  check_gossip_every(now);
  check_outer(now);
  check_gradients(now);
  check_schedule(now);
  check_gradient_codec(now);
  check_gossip_codec(now);
  check_global_codec(now);
  check_correction(now);
  check_fragments(now);
  check_use(now);
  return warnings;
}

}  // namespace tacit
