#include "algorithms/topology/mixing_matrix.h"
#include "base/error.h"
#include "method/round_schedule.h"

namespace tacit {
namespace {

constexpr std::size_t small_model_size = 100;

// The subject of the checks, and the warnings that they have produced.
struct Checker {
  const MethodConfig& method;
  const TaskTraits& task;
  const int nodes;
  const Recipe& recipe = method.recipe;
  const ScheduleConfig& schedule = *method.schedule;
  const int group_count = nodes / static_cast<int>(recipe.group_size);
  std::unique_ptr<Graph> graph = nullptr;  // set by check_nodes() if the method gossips
  std::vector<std::string> warnings = {};

  template <class... T>
  void warn(fmt::format_string<T...> format, T&&... args) {
    warnings.push_back(fmt::format(format, std::forward<T>(args)...));
  }
  [[nodiscard]] bool uses_push_sum() const { return graph->stochasticity() == Stochasticity::columns; }
  // Returns whether gossip uses the same symmetric weights in every round.
  [[nodiscard]] bool has_fixed_symmetric_weights() const {
    return method.topology->is_static(group_count) && !uses_push_sum() &&
           is_symmetric(mixing_matrix(*graph, 0, group_count));
  }

  void check_nodes() {
    if (nodes % recipe.group_size != 0) {
      fail("group_size: {} nodes cannot be split into groups of {}; use a divisor of {}", nodes,
           recipe.group_size, nodes);
    }
    if (const auto reason = method.topology->validate(group_count)) fail("{}", *reason);
    if (const auto hint = method.topology->warning(group_count)) warn("{}", *hint);
    if (method.gossips()) graph = method.topology->build(group_count);
  }

  void check_delay() {
    const long delay = recipe.delay;
    if (delay == 0) return;
    if (!method.exchanges_models()) {
      fail("delay: there is no parameter round to delay; set a topology or a schedule, or delay = 0");
    }
    if (schedule.averages_parameters && schedule.min_period < delay) {
      fail("delay: {} steps exceed the shortest period, {}; use delay <= {}", delay, schedule.min_period,
           schedule.min_period);
    }
    if (recipe.optimizer_state == "average") {
      fail("optimizer_state: \"average\" cannot be delayed; use \"keep\" or \"reset\", or delay = 0");
    }
  }

  // These features assume that nodes exchange nothing but compressed updates of the whole model.
  void check_update_exchange() {
    const char* key = schedule.adapts_to_link ? "schedule"
                      : method.looks_ahead    ? "delay_correction"
                                              : "rescale";
    if (!schedule.adapts_to_link && !method.looks_ahead && !method.rescales) return;
    const auto require = [&](bool holds, const char* setting) {
      if (!holds) fail("{}: this setting requires {}", key, setting);
    };
    require(schedule.averages_parameters, "a schedule that averages models, such as \"every(2)\"");
    require(method.global_codec->sparse_format.has_value(), "global_codec = \"sparse\"");
    require(method.looks_ahead, "delay_correction = \"lookahead\"");
    require(!method.outer->needs_shared_model && method.optimizer_state == OptimizerStatePolicy::keep,
            "outer = \"average\" and optimizer_state = \"keep\"");
    require(!method.gossips() && !method.all_reduces_gradients() && recipe.group_size == 1,
            "topology = \"none\", gradients = \"none\" and group_size = 1");
    require(!is_streaming(recipe) && recipe.outer_every == 1, "fragments = 1, merge = 0 and outer_every = 1");
    require(!schedule.wants_consensus_distance && !schedule.wants_drift,
            "a schedule that does not measure the consensus distance");
    require(recipe.delay > 0, "a delay");
    if (!schedule.adapts_to_link)
      return require(!schedule.averages_gradients, "a schedule without a warm-up");
    require(recipe.delay == 1, "delay = 1; it chooses the actual delay itself");
  }

  void check_gossip_every() {
    const long every = recipe.gossip_every;
    if (every == 1) return;
    if (!method.gossips()) fail("gossip_every: gossip is disabled; set a topology, or gossip_every = 1");
    if (recipe.delay > every) {
      fail("delay: {} steps exceed the {} steps between gossip rounds; use delay <= {}", recipe.delay, every,
           every);
    }
    if (schedule.averages_parameters && !schedule.is_adaptive && every % schedule.min_period == 0) {
      warn(
          "gossip_every: a global average every {} steps replaces every gossip round; use a "
          "smaller gossip_every",
          schedule.min_period);
    }
  }

  // With outer_on = "gossip" each node steps from its own model, which rules out features that need a shared
  // model.
  void check_outer_on_gossip() {
    const auto reject = [](const char* problem, const char* fix) { fail("outer_on: {}; {}", problem, fix); };
    if (!method.gossips()) reject("gossip is disabled", "set a topology, or use outer_on = \"averages\"");
    if (!method.outer->needs_shared_model)
      reject("plain averaging has no outer step", "use outer = \"heavy_ball\"");
    if (recipe.delay > 0) reject("the outer step does not support delayed rounds", "use delay = 0");
    if (method.correction != Correction::none)
      reject("bias corrections cannot account for an outer step", "use correction = \"none\"");
    if (recipe.merge > 0 || recipe.outer_every > 1)
      reject("every round must be applied in full", "use merge = 0, outer_every = 1");
    if (method.averages_differences())
      reject("nodes have no shared model to compute differences from", "use global_codec = \"dense\"");
    if (schedule.wants_consensus_distance)
      reject("nodes have no shared model to measure consensus distance from", "use schedule = \"every\"");
    if (method.outer->wants_sent && method.gossip_mode() != GossipMode::exact)
      reject("this outer optimizer needs exact messages", "use codec = \"dense\"");
    if (uses_push_sum()) reject("push-sum topologies are not supported", "use topology = \"one_peer\"");
    const bool regular = recipe.schedule.name == "every" && schedule.min_period % recipe.gossip_every == 0;
    if (schedule.averages_parameters && !regular) {
      fail(
          "schedule: an average after {} steps would interrupt the {} steps between gossip rounds; use "
          "schedule = \"every({})\"",
          schedule.min_period, recipe.gossip_every, 10 * recipe.gossip_every);
    }
  }

  void check_outer() {
    const bool averages = schedule.averages_parameters;
    if (method.outer_on == OuterOn::gossip) {
      check_outer_on_gossip();
    } else if (method.outer->wants_sent) {
      fail("outer: {} applies only to gossip rounds; use outer_on = \"gossip\"", recipe.outer.name);
    } else if (method.outer->needs_shared_model && !averages) {
      fail("outer: {} applies to global averages, but the schedule has none; add schedule = \"every(48)\"",
           recipe.outer.name);
    }
    if (recipe.outer_every > 1 && !method.outer->needs_shared_model) {
      fail("outer_every: plain averaging has no outer step; set outer = \"slowmo\", or outer_every = 1");
    }
    if (recipe.optimizer_state != "keep" && !averages) {
      fail("optimizer_state: \"{}\" applies at global averages, but the schedule has none; use \"keep\"",
           recipe.optimizer_state);
    }
    if (recipe.optimizer_state != "keep" && method.inner->num_buffers() == 0) {
      warn("optimizer_state: {} has no state to {}", recipe.inner.name, recipe.optimizer_state);
    }
    if (method.outer->num_buffers > 0 && schedule.is_adaptive) {
      warn("outer: {} assumes a constant period, but {} changes it; use a fixed period, or momentum=0",
           recipe.outer.name, recipe.schedule.name);
    }
    const long outer_period = method.outer_on == OuterOn::gossip ? recipe.gossip_every
                              : averages                         ? schedule.min_period * recipe.outer_every
                                                                 : 0;
    if (method.outer->num_buffers > 0 && outer_period > 0 && outer_period <= 6) {
      warn(
          "outer: {} every {} steps compounds with the inner momentum and has reduced accuracy in "
          "experiments; use a period of at least 12",
          recipe.outer.name, outer_period);
    }
  }

  void check_gradients() {
    if (schedule.averages_gradients && !schedule.averages_parameters && !method.all_reduces_gradients() &&
        !method.gossips()) {
      warn("schedule: nothing is averaged after the warm-up, so the models drift apart; use then=every(16)");
    }
    if (method.all_reduces_gradients() && recipe.group_size > 1) {
      warn("group_size: groups have no effect, because gradients are already averaged over all nodes");
    }
    // Corrected gradients differ between nodes; averaged gradients do not.
    if (!method.all_reduces_gradients() || method.gradients->decodes_correction) return;
    if (method.gossips()) {
      warn(
          "gradients are averaged over all nodes, so the models are already identical and the topology only "
          "adds traffic");
    }
    const bool averages = schedule.averages_parameters || schedule.averages_gradients;
    if (averages && !method.outer->needs_shared_model) {
      warn(
          "gradients are averaged over all nodes, so the models are already identical and the schedule only "
          "adds traffic");
    }
  }

  void check_schedule() {
    const std::string& name = recipe.schedule.name;
    if (task.copies > 1 && schedule.is_adaptive) {
      fail("schedule: {} adapts to the run, so {} stacked trials would influence each other; use trials=1",
           name, task.copies);
    }
    if (schedule.wants_consensus_distance && method.gossips()) {
      warn(
          "schedule: {} reads the consensus distance, but gossip reduces it. A rule that assumes local steps "
          "alone, like ADPSGD's, then chooses longer periods than with topology = \"none\"",
          name);
    }
  }

  void check_communication() {
    const bool communicates = method.has_global_rounds() || method.gossips() || schedule.averages_gradients;
    if (nodes > 1 && !communicates) {
      warn("nothing is communicated, so every node trains alone; set gradients, a topology or a schedule");
    }
    const std::string& name = recipe.topology.name;
    if (nodes >= 64 && (name == "ring" || name == "grid") && !schedule.averages_parameters) {
      warn(
          "topology: {} nodes on a {} reach consensus very slowly; add schedule = \"every(16)\" (Gossip-PGA)",
          nodes, name);
    }
  }

  void check_corrected_gradients() {
    const std::string& name = recipe.gradients.name;
    const bool models_mix = method.exchanges_models();
    if (nodes > 1 && !models_mix) {
      warn(
          "gradients: {} exchanges only a few mean values per gradient, so the models drift apart as "
          "if trained independently; a2sgd-periodic also averages them",
          name);
    }
    if (!task.is_iid) {
      warn(
          "gradients: this task has non-IID data, and with {} each node fits its own shard; "
          "average the models often, or use topk",
          name);
    }
  }

  // A delayed round all-gathers whole messages, and n - 1 of them can exceed the traffic of a dense
  // all-reduce.
  void check_gathered(const CodecConfig& codec) {
    if (codec.element_type || codec.is_summable || nodes < 2 || recipe.delay == 0) return;
    const auto dense = static_cast<double>(task.layout.size() * sizeof(float));
    const double gathered = static_cast<double>(codec.message_bytes(task.layout)) * (nodes - 1);
    const double averaged = 2.0 * (nodes - 1) / nodes * dense;
    if (gathered < averaged) return;
    warn(
        "global_codec: messages cannot be summed, so a delayed round gathers {} of them: {:.0f} "
        "bytes per round, whereas a dense average needs {:.0f}; use delay = 0, compress more, or "
        "use randk, powersgd or bf16",
        nodes - 1, gathered, averaged);
  }

  // Public copies track only the fraction of a change that the codec preserves.
  void check_step_size(double contraction) {
    if (recipe.consensus_step_size <= contraction) return;
    if (contraction < 0.001) {
      fail(
          "codec: the compression error of {} exceeds the signal, so gossip diverges at any step size; "
          "compress less",
          print(recipe.codec));
    }
    warn(
        "consensus_step_size: {} exceeds the fraction of a change that {} preserves, so gossip may "
        "diverge; use consensus_step_size = {:.2g} or less",
        recipe.consensus_step_size, print(recipe.codec), 0.8 * contraction);
  }

  void check_gradient_codec() {
    if (!method.all_reduces_gradients()) return;
    const CodecConfig& codec = *method.gradients;
    const std::string& name = recipe.gradients.name;
    if (codec.decodes_correction) check_corrected_gradients();
    if ((codec.decodes_correction || name == "sign") && task.layout.size() < small_model_size) {
      warn("gradients: {} sends a mean over only {} elements, which is too noisy; it needs a larger model",
           name, task.layout.size());
    }
    if (codec.element_type == DType::fp16) {
      warn("gradients: fp16 underflows below 6e-8 and saturates at 65504; scale the loss, or use bf16");
    }
  }

  void check_gossip_codec() {
    const CodecConfig& codec = *method.codec;
    if (recipe.consensus_step_size == 0)
      fail("consensus_step_size: 0 disables mixing; use a value above 0 and at most 1");
    if (!method.gossips()) {
      if (method.gossip_mode() != GossipMode::exact)
        fail("codec: {} compresses gossip, which is disabled; set a topology", recipe.codec.name);
      if (recipe.consensus_step_size < 1)
        fail("consensus_step_size: {} applies to gossip, which is disabled; set a topology",
             recipe.consensus_step_size);
      return;
    }
    if (recipe.consensus_step_size < 1 && uses_push_sum()) {
      fail("consensus_step_size: {} is incompatible with push-sum; use consensus_step_size = 1 on {}",
           recipe.consensus_step_size, recipe.topology.name);
    }
    if (method.gossip_mode() == GossipMode::quantized) {
      warn(
          "codec: {} rounds every message; the mean is preserved, but the models agree only to its precision",
          recipe.codec.name);
    }
    if (method.gossip_mode() != GossipMode::choco) return;
    if (codec.decodes_correction || codec.num_passes > 1) {
      fail("codec: {} is for gradients; for gossip use topk, qsgd, sign, int8 or bf16", recipe.codec.name);
    }
    if (!has_fixed_symmetric_weights()) {
      fail(
          "codec: {} uses CHOCO-SGD, which needs the same symmetric weights in every round, unlike {}; use "
          "ring, torus or hypercube, or codec = \"bf16\"",
          recipe.codec.name, recipe.topology.name);
    }
    if (recipe.delay > 0)
      fail("delay: CHOCO-SGD does not support delayed rounds; use delay = 0 or codec = \"bf16\"");
    check_step_size(codec.contraction(task.layout));
  }

  void check_global_codec() {
    const CodecConfig& codec = *method.global_codec;
    if (!method.averages_differences()) return;
    const std::string& name = recipe.global_codec.name;
    if (!schedule.averages_parameters) {
      fail(
          "global_codec: {} compresses global averages, but the schedule has none; add schedule = "
          "\"every(16)\"",
          name);
    }
    const bool exact = codec.element_type || (!codec.is_summable && codec.contraction(task.layout) >= 0.99);
    if (schedule.wants_consensus_distance && !exact) {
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
    check_gathered(codec);
  }

  // The eigenvalues of W must exceed -1/3. A smaller consensus step size moves them toward 1.
  void check_diffusion() {
    if (!has_fixed_symmetric_weights()) {
      fail(
          "correction: d2 needs the same symmetric weights in every round, unlike {}; use ring, torus or "
          "hypercube, or correction = \"tracking\"",
          recipe.topology.name);
    }
    const double smallest = 1 - recipe.consensus_step_size * (1 - smallest_eigenvalue(*graph, group_count));
    if (smallest < -1.0 / 3 + 1e-6) {
      fail(
          "correction: d2 is unstable with an eigenvalue of {:.3f} on {} ({} nodes), which must exceed -1/3; "
          "use consensus_step_size = 0.5",
          smallest, recipe.topology.name, group_count);
    }
  }

  void check_correction() {
    if (method.correction == Correction::none) return;
    if (!method.gossips()) {
      fail("correction: {} applies to gossip, which is disabled; set a topology", recipe.correction);
    }
    if (method.all_reduces_gradients()) {
      fail(
          "correction: gradients are averaged over all nodes, so there is no bias to correct; use "
          "correction = \"none\"");
    }
    if (recipe.delay > 0)
      fail("correction: {} does not support delayed rounds; use delay = 0", recipe.correction);
    if (method.gossip_mode() != GossipMode::exact) {
      fail("correction: {} needs exact messages; use codec = \"dense\"", recipe.correction);
    }
    if (method.correction == Correction::d2) check_diffusion();
    if (uses_push_sum()) {
      warn(
          "correction: tracking on a directed graph is stable only at low learning rates; try inner = "
          "\"sgd(lr=0.02)\"");
    }
    if (method.inner->num_buffers() > 0) {
      warn("correction: {} has no convergence guarantee with momentum; plain sgd is safe", recipe.correction);
    }
    if (task.is_iid) {
      warn("correction: this task has IID data, on which {} has no benefit", recipe.correction);
    }
  }

  void check_fragments() {
    const long count = recipe.fragments;
    if (recipe.merge > 0 && !schedule.averages_parameters) {
      fail("merge: applies at global averages, but the schedule has none; add schedule = \"every(16)\"");
    }
    if (recipe.merge == 1) fail("merge: 1 would discard every average; use a value below 1");
    if (count == 1) return;
    const auto reject = [](const char* problem, const char* fix) { fail("fragments: {}; {}", problem, fix); };
    if (recipe.schedule.name != "every") reject("a fixed period is required", "use schedule = \"every(16)\"");
    const long period = schedule.min_period;
    if (period % count != 0) {
      fail("fragments: {} does not divide the period {}; use schedule = \"every({})\"", count, period,
           (period / count + 1) * count);
    }
    if (recipe.delay > period / count) {
      fail("delay: {} steps exceed the {} steps between fragments; use delay <= {}", recipe.delay,
           period / count, period / count);
    }
    if (method.gossips())
      reject("gossip mixes the whole model and is not supported", "use topology = \"none\"");
    if (recipe.outer_every > 1)
      reject("each fragment takes an outer step at every average", "use outer_every = 1");
    if (recipe.optimizer_state != "keep")
      reject("the inner optimizer's state is not fragmented", "use optimizer_state = \"keep\"");
    if (count > static_cast<long>(task.layout.size()))
      reject("there are more fragments than parameters", "use fewer fragments");
    if (recipe.delay > 0 && recipe.merge == 0) {
      warn("fragments: local updates made while a fragment is in flight are discarded; use merge = 0.5");
    }
  }
};

}  // namespace

std::vector<std::string> check(const MethodConfig& method, const TaskTraits& task, int nodes) {
  Checker checker{method, task, nodes};
  checker.check_nodes();
  checker.check_delay();
  checker.check_update_exchange();
  checker.check_gossip_every();
  checker.check_outer();
  checker.check_gradients();
  checker.check_schedule();
  checker.check_gradient_codec();
  checker.check_gossip_codec();
  checker.check_global_codec();
  checker.check_correction();
  checker.check_fragments();
  checker.check_communication();
  return std::move(checker.warnings);
}

}  // namespace tacit
