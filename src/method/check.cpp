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
    fail("groups: {} nodes cannot be parted into groups of {}; take a divisor of {}", now.nodes, groups,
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
    fail("lag: there is no parameter round to delay; give a topology or a schedule, or lag = 0");
  }
  if (now.method.schedule->averages() && now.method.schedule->shortest() < lag) {
    fail("lag: {} steps in flight are longer than the shortest period {}; take lag <= {}", lag,
         now.method.schedule->shortest(), now.method.schedule->shortest());
  }
  if (now.recipe().momentum == "average") {
    fail("momentum: \"average\" cannot be delayed; take \"keep\" or \"reset\", or lag = 0");
  }
}

void check_gossip_every(const Checked& now) {
  const long every = now.recipe().gossip_every;
  if (every == 1) return;
  if (!now.method.gossips()) fail("gossip_every: there is no gossip; give a topology, or gossip_every = 1");
  if (now.recipe().lag > every) {
    fail("lag: {} steps in flight are longer than the {} from one round to the next; take lag <= {}",
         now.recipe().lag, every, every);
  }
  const Schedule& schedule = *now.method.schedule;
  if (schedule.averages() && !schedule.adapts() && every % schedule.shortest() == 0) {
    now.warn(fmt::format(
        "gossip_every: an average every {} steps takes the place of every round with neighbours; take "
        "fewer than that",
        schedule.shortest()));
  }
}

// Every node then has an anchor of its own, which the rest of a recipe must not take for one that all share.
void check_outer_on_gossip(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const Method& method = now.method;
  const auto refuse = [](const char* what, const char* instead) { fail("outer_on: {}; {}", what, instead); };
  if (!method.gossips()) refuse("there is no gossip", "give a topology, or take outer_on = \"averages\"");
  if (!method.outer->anchored()) refuse("plain averaging has no outer step", "take outer = \"heavy_ball\"");
  if (recipe.lag > 0) refuse("the outer step cannot wait for rounds in flight", "take lag = 0");
  if (method.correct != Correct::none)
    refuse("corrections follow every move of gossip", "take correct = \"none\"");
  if (recipe.merge > 0 || recipe.outer_every > 1)
    refuse("every round is taken whole", "take merge = 0, outer_every = 1");
  if (method.averages_differences())
    refuse("nodes have no common anchor to tell averages from", "take global_codec = \"dense\"");
  if (method.schedule->wants_spread())
    refuse("nodes have no common anchor to measure a spread from", "take schedule = \"every\"");
  if (method.outer->wants_sent() && method.gossip_mode() != GossipMode::exact)
    refuse("this outer step wants exact messages", "take codec = \"dense\"");
  if (method.topology->on(now.seats())->stochasticity() == Stochasticity::columns)
    refuse("push-sum parts parameters from their mass", "take topology = \"one_peer\"");
  const bool regular =
      recipe.schedule.name == "every" && method.schedule->shortest() % recipe.gossip_every == 0;
  if (method.schedule->averages() && !regular) {
    fail(
        "schedule: an average after {} steps would cut short the {} of a round with neighbours; take "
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
    fail("outer: {} follows rounds with neighbours; take outer_on = \"gossip\"", recipe.outer.name);
  } else if (now.method.outer->anchored() && !averages) {
    fail("outer: {} acts on global averages and the schedule has none; add schedule = \"every(48)\"",
         recipe.outer.name);
  }
  if (recipe.outer_every > 1 && !now.method.outer->anchored()) {
    fail("outer_every: plain averaging has no outer step; give outer = \"slowmo\", or outer_every = 1");
  }
  if (recipe.momentum != "keep" && !averages) {
    fail("momentum: \"{}\" acts at global averages and the schedule has none; take \"keep\"",
         recipe.momentum);
  }
  if (recipe.momentum != "keep" && now.method.inner->buffers() == 0) {
    now.warn(fmt::format("momentum: {} has none to {}", recipe.inner.name, recipe.momentum));
  }
  if (now.method.outer->buffers() > 0 && now.method.schedule->adapts()) {
    now.warn(
        fmt::format("outer: {} takes all displacements for equally long, and {} changes its period; "
                    "take a fixed period, or momentum=0",
                    recipe.outer.name, recipe.schedule.name));
  }
  const long outer_period = now.method.outer_on == OuterOn::gossip ? recipe.gossip_every
                            : averages ? now.method.schedule->shortest() * recipe.outer_every
                                       : 0;
  if (now.method.outer->buffers() > 0 && outer_period > 0 && outer_period <= 6) {
    now.warn(
        fmt::format("outer: {} every {} steps compounds with the inner momentum and has cost accuracy; "
                    "periods of 12 and more have not",
                    recipe.outer.name, outer_period));
  }
}

void check_gradients(const Checked& now) {
  if (now.method.schedule->averages_gradients() && !now.method.schedule->averages() &&
      !now.method.shares_gradients() && !now.method.gossips()) {
    now.warn("schedule: after its warm-up nothing is averaged and nodes drift apart; take then=every(16)");
  }
  if (now.method.shares_gradients() && now.recipe().groups > 1) {
    now.warn("groups: gradients are averaged over everyone, which leaves nothing to average inside groups");
  }
  // Corrected gradients differ from node to node, averaged ones do not.
  if (!now.method.shares_gradients() || now.method.gradients->corrects()) return;
  if (now.method.gossips()) {
    now.warn(
        "gradients are averaged over everyone, so nodes agree already and the topology only costs bytes");
  }
  const bool averages = now.method.schedule->averages() || now.method.schedule->averages_gradients();
  if (averages && !now.method.outer->anchored()) {
    now.warn(
        "gradients are averaged over everyone, so nodes agree already and the schedule only costs bytes");
  }
}

void check_schedule(const Checked& now) {
  const std::string& name = now.recipe().schedule.name;
  if (now.task.copies() > 1 && now.method.schedule->adapts()) {
    fail(
        "schedule: {} decides by what happens in a run, and {} trials in one vector would decide together; "
        "take trials=1",
        name, now.task.copies());
  }
  if (now.method.schedule->wants_spread() && now.method.gossips()) {
    now.warn(
        fmt::format("schedule: {} takes the spread for that of local steps alone, and gossip shrinks it; it "
                    "will choose longer periods than without a topology",
                    name));
  }
}

void check_use(const Checked& now) {
  const bool shares =
      now.method.heard_by_all() || now.method.gossips() || now.method.schedule->averages_gradients();
  if (now.nodes > 1 && !shares) {
    now.warn("nothing is exchanged: every node trains alone; give gradients, a topology or a schedule");
  }
  const std::string& name = now.recipe().topology.name;
  if (now.nodes >= 64 && (name == "ring" || name == "grid") && !now.method.schedule->averages()) {
    now.warn(
        fmt::format("topology: {} nodes on a {} agree very slowly; add schedule = \"every({})\" (Gossip-PGA)",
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
    now.warn(fmt::format(
        "gradients: {} corrects each gradient by a few means only, so nodes drift apart as if they "
        "trained alone; add schedule = \"every(16)\"",
        name));
  }
  if (!now.task.alike()) {
    now.warn(fmt::format(
        "gradients: nodes of this task have unlike data, and with {} each follows its own; average "
        "models often, or take topk",
        name));
  }
}

// In flight the codes of all are gathered whole, and n - 1 messages may be more than two shares of the whole
// vector.
void check_gathered(const Checked& now, const Codec& codec) {
  if (codec.element_type() || codec.summable() || now.nodes < 2 || now.recipe().lag == 0) return;
  const Layout layout = now.task.layout();
  const auto dense = static_cast<double>(layout.size() * sizeof(float));
  const double gathered = static_cast<double>(codec.bytes(layout)) * (now.nodes - 1);
  const double averaged = 2.0 * (now.nodes - 1) / now.nodes * dense;
  if (gathered < averaged) return;
  now.warn(
      fmt::format("global_codec: codes do not add up, so in flight {} of them are gathered: {:.0f} bytes a "
                  "round, where a "
                  "dense average takes {:.0f}; take lag = 0, say less, or take randk, powersgd or bf16",
                  now.nodes - 1, gathered, averaged));
}

// Public copies follow a change only as far as the codec says it.
void check_step_size(const Checked& now, double says) {
  const Recipe& recipe = now.recipe();
  if (recipe.consensus_step_size <= says) return;
  if (says < 0.001) {
    fail(
        "codec: {} says more wrong than right of a change, so gossip diverges at any step size; let it say "
        "more",
        print(recipe.codec));
  }
  now.warn(
      fmt::format("consensus_step_size: {} is further than what {} says of a change, so gossip may diverge; "
                  "take consensus_step_size = {:.2g} or less",
                  recipe.consensus_step_size, print(recipe.codec), 0.8 * says));
}

void check_gradient_codec(const Checked& now) {
  if (!now.method.shares_gradients()) return;
  const Codec& codec = *now.method.gradients;
  const std::string& name = now.recipe().gradients.name;
  if (codec.corrects()) check_two_means(now);
  if ((codec.corrects() || name == "sign") && now.task.layout().size() < few_parameters) {
    now.warn(fmt::format("gradients: {} says a mean over {} numbers, which is noise; it wants a larger model",
                         name, now.task.layout().size()));
  }
  if (codec.element_type() == Number::fp16) {
    now.warn("gradients: fp16 loses what is below 6e-8 and clips at 65504; scale the loss, or take bf16");
  }
}

void check_gossip_codec(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const Codec& codec = *now.method.codec;
  if (recipe.consensus_step_size == 0)
    fail("consensus_step_size: 0 never moves; give a number above 0, up to 1");
  if (!now.method.gossips()) {
    if (!is_dense(codec))
      fail("codec: {} writes gossip and there is none; give a topology", recipe.codec.name);
    if (recipe.consensus_step_size < 1)
      fail("consensus_step_size: {} is for gossip and there is none; give a topology",
           recipe.consensus_step_size);
    return;
  }
  const auto graph = now.method.topology->on(now.seats());
  if (recipe.consensus_step_size < 1 && graph->stochasticity() == Stochasticity::columns) {
    fail(
        "consensus_step_size: {} would part the parameters from their mass; take consensus_step_size = 1 on "
        "{}",
        recipe.consensus_step_size, recipe.topology.name);
  }
  if (now.method.gossip_mode() == GossipMode::quantised) {
    now.warn(
        fmt::format("codec: {} rounds every message; the mean is kept, but nodes agree only to its precision",
                    recipe.codec.name));
  }
  if (now.method.gossip_mode() != GossipMode::choco) return;
  if (codec.corrects() || codec.passes() > 1) {
    fail("codec: {} is for gradients; for gossip take topk, qsgd, sign, int8 or bf16", recipe.codec.name);
  }
  if (!now.method.topology->fixed() || graph->stochasticity() == Stochasticity::columns ||
      !symmetric(*graph, now.seats())) {
    fail(
        "codec: {} keeps public copies, which want the same symmetric weights in every round, not {}; take "
        "ring, torus or hypercube, or codec = \"bf16\"",
        recipe.codec.name, recipe.topology.name);
  }
  if (recipe.lag > 0)
    fail("lag: public copies cannot wait for rounds in flight; take lag = 0 or codec = \"bf16\"");
  check_step_size(now, codec.contraction(now.task.layout()));
}

void check_global_codec(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const Codec& codec = *now.method.global_codec;
  if (is_dense(codec)) return;
  const std::string& name = recipe.global_codec.name;
  if (!now.method.schedule->averages()) {
    fail("global_codec: {} writes global averages and the schedule has none; add schedule = \"every(16)\"",
         name);
  }
  const bool exact =
      codec.element_type() || (!codec.summable() && codec.contraction(now.task.layout()) >= 0.99);
  if (now.method.schedule->wants_spread() && !exact) {
    fail(
        "global_codec: {} measures the spread from averages that are nearly exact, and {} says too little; "
        "take int8, bf16 or dense",
        recipe.schedule.name, name);
  }
  if (codec.corrects()) {
    fail("global_codec: {} corrects gradients and does not carry a model; take int8, qsgd or topk", name);
  }
  if (recipe.lag > 0 && codec.passes() > 1) {
    fail("lag: {} takes two passes, which cannot be in flight; take lag = 0, or another global_codec", name);
  }
  check_gathered(now, codec);
}

// The eigenvalues of W must lie above -1/3; the consensus step size moves them towards 1.
void check_diffusion(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const auto graph = now.method.topology->on(now.seats());
  const bool steady = now.method.topology->fixed() && graph->stochasticity() == Stochasticity::doubly;
  if (!steady || !symmetric(*graph, now.seats())) {
    fail(
        "correct: d2 wants the same symmetric weights in every round, not {}; take ring, torus or hypercube, "
        "or correct = \"tracking\"",
        recipe.topology.name);
  }
  const double smallest = 1 - recipe.consensus_step_size * (1 - smallest_eigenvalue(*graph, now.seats()));
  if (smallest < -1.0 / 3 + 1e-6) {
    fail(
        "correct: d2 is unstable with an eigenvalue of {:.3f} on {} ({} nodes), it must be above -1/3; take "
        "consensus_step_size = 0.5",
        smallest, recipe.topology.name, now.seats());
  }
}

void check_correction(const Checked& now) {
  const Recipe& recipe = now.recipe();
  if (now.method.correct == Correct::none) return;
  if (!now.method.gossips()) {
    fail("correct: {} corrects gossip and there is none; give a topology", recipe.correct);
  }
  if (now.method.shares_gradients()) {
    fail(
        "correct: gradients are averaged over everyone, so there is no bias to correct; take correct = "
        "\"none\"");
  }
  if (recipe.lag > 0) fail("correct: {} cannot wait for rounds in flight; take lag = 0", recipe.correct);
  if (now.method.gossip_mode() != GossipMode::exact) {
    fail("correct: {} needs exact messages; take codec = \"dense\"", recipe.correct);
  }
  if (now.method.correct == Correct::d2) check_diffusion(now);
  if (now.method.topology->on(now.seats())->stochasticity() == Stochasticity::columns) {
    now.warn(
        "correct: tracking on one-sided messages is stable only at low rates; try inner = "
        "\"sgd(rate=0.02)\"");
  }
  if (now.method.inner->buffers() > 0) {
    now.warn(
        fmt::format("correct: nothing is proved for {} with momentum; plain sgd is safe", recipe.correct));
  }
  if (now.task.alike()) {
    now.warn(fmt::format("correct: nodes of this task have like data, where {} has nothing to gain",
                         recipe.correct));
  }
}

void check_fragments(const Checked& now) {
  const Recipe& recipe = now.recipe();
  const long count = recipe.fragments;
  if (recipe.merge > 0 && !now.method.schedule->averages()) {
    fail("merge: acts at global averages and the schedule has none; add schedule = \"every(16)\"");
  }
  if (recipe.merge == 1) fail("merge: 1 would throw every average away; give a number below 1");
  if (count == 1) return;
  const auto refuse = [](const char* what, const char* instead) { fail("fragments: {}; {}", what, instead); };
  if (recipe.schedule.name != "every") refuse("need a fixed period", "take schedule = \"every(16)\"");
  const long period = now.method.schedule->shortest();
  if (period % count != 0) {
    fail("fragments: {} do not divide the period {}; take schedule = \"every({})\"", count, period,
         (period / count + 1) * count);
  }
  if (recipe.lag > period / count) {
    fail("lag: {} steps in flight are longer than the {} between fragments; take lag <= {}", recipe.lag,
         period / count, period / count);
  }
  if (now.method.gossips()) refuse("are averaged while gossip mixes the whole", "take topology = \"none\"");
  if (recipe.outer_every > 1) refuse("each have their own outer steps", "take outer_every = 1");
  if (recipe.momentum != "keep") refuse("do not part the optimizer's state", "take momentum = \"keep\"");
  if (count > static_cast<long>(now.task.layout().size()))
    refuse("there are fewer parameters than that", "take fewer fragments");
  if (recipe.lag > 0 && recipe.merge == 0) {
    now.warn("fragments: what nodes learn while a fragment is in flight is thrown away; take merge = 0.5");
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
