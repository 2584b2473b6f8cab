// A recipe with its policies constructed. It is immutable and shared by all nodes.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/compression/codec.h"
#include "algorithms/optimizer/inner_optimizer.h"
#include "algorithms/optimizer/outer_optimizer.h"
#include "algorithms/schedule/schedule.h"
#include "algorithms/topology/topology.h"
#include "method/recipe.h"

namespace tacit {

// What gossip messages contain.
enum class GossipMode : unsigned char {
  exact,      // the model itself
  quantized,  // the model in a narrower type; precision is lost, but the mean is preserved
  choco,      // compressed differences from public copies of the models (CHOCO-SGD)
};

// The parsed values of a recipe's enumerated keys.
enum class Correction : unsigned char { none, d2, tracking };
enum class OptimizerStatePolicy : unsigned char { keep, average, reset };
enum class LrScale : unsigned char { none, linear, root };
enum class OuterOn : unsigned char { averages, gossip };

using InnerFactory = std::function<std::unique_ptr<InnerOptimizer>(const Recipe&)>;

struct MethodConfig {
  Recipe recipe;
  std::unique_ptr<CodecConfig>
      gradients;  // if the recipe has none: bf16 for `auto`, else global_codec if that is a cast, else dense
  std::unique_ptr<TopologyConfig> topology;
  std::unique_ptr<ScheduleConfig> schedule;
  std::unique_ptr<CodecConfig> codec, global_codec;
  std::unique_ptr<CodecConfig> exact;  // dense fp32, used within groups and for exact averages
  std::unique_ptr<OuterOptimizer> outer;
  std::unique_ptr<InnerOptimizer> inner;
  InnerFactory make_inner;
  Correction correction = Correction::none;
  OptimizerStatePolicy optimizer_state = OptimizerStatePolicy::keep;
  LrScale lr_scale = LrScale::none;
  OuterOn outer_on = OuterOn::averages;
  bool looks_ahead = false, rescales = false;

  // Returns the method of another recipe for the same training loop.
  [[nodiscard]] MethodConfig with(const Recipe& other) const;
  // Returns the inner learning rate, scaled for the number of nodes.
  [[nodiscard]] double lr(long step, const Horizon& horizon) const;
  // Returns whether nodes mix parameters with neighbors between global averages.
  [[nodiscard]] bool gossips() const { return recipe.topology.name != "none"; }
  // Returns whether the method has rounds that involve all nodes, on which votes can be piggybacked.
  [[nodiscard]] bool has_global_rounds() const {
    return all_reduces_gradients() || schedule->averages_parameters;
  }
  // Returns whether gradients are averaged over all nodes in every step.
  [[nodiscard]] bool all_reduces_gradients() const { return recipe.gradients.name != "none"; }
  // Returns whether gradients are exchanged before the update, so that each node needs its own buffer.
  [[nodiscard]] bool exchanges_gradients() const {
    return all_reduces_gradients() || schedule->averages_gradients || recipe.group_size > 1;
  }
  [[nodiscard]] bool reads_gradients() const {
    return exchanges_gradients() || correction == Correction::tracking;
  }
  [[nodiscard]] bool exchanges_models() const { return gossips() || schedule->averages_parameters; }
  // Returns whether the models are bitwise identical after every step. Gossip rules this out, because each
  // node rounds its sum differently.
  [[nodiscard]] bool keeps_models_equal() const {
    return all_reduces_gradients() && !gradients->decodes_correction && !gossips();
  }
  // Returns whether all rounds are blocking, and average or mix whole float32 vectors, or use A2SGD's two
  // means. A storage can then run them; see tacit_operation.
  [[nodiscard]] bool is_dense() const;
  // Returns the codec for a gradient average. A warm-up must keep the models equal, so it bypasses a codec
  // that only corrects local gradients.
  [[nodiscard]] const CodecConfig& gradient_codec(SyncAction due) const;
  [[nodiscard]] GossipMode gossip_mode() const;
  // Returns whether a global average sends the difference from the shared model instead of the model.
  [[nodiscard]] bool averages_differences() const { return global_codec->element_type != DType::float32; }
  // Returns the number of scalars that are sent with a global average.
  [[nodiscard]] std::size_t average_scalars() const {
    return schedule->adapts_to_link || rescales ? 15 : schedule->wants_times ? 7 : 5;
  }
  [[nodiscard]] double gradient_buckets(const Layout& layout) const;
  // Returns the number of scalars that are sent with a gradient.
  [[nodiscard]] std::size_t gradient_scalars() const { return schedule->adapts_to_link ? 4 : 3; }
};

// Returns whether an all-reduce uses SlicedAllReduce. With two nodes, or in a delayed round, each node
// gathers the whole messages of the others instead.
inline bool uses_slices(const CodecConfig& codec, int nodes, bool is_delayed) {
  return !codec.element_type && !codec.is_summable && nodes > 2 && !is_delayed;
}

// The properties of a model and its data that determine which methods can train it.
struct TaskTraits {
  Layout layout;
  int copies = 1;      // independent repetitions that are stacked in the parameter vector
  bool is_iid = true;  // all nodes sample from the same distribution
};

// Throws RuntimeError for an unknown policy or argument.
MethodConfig make_method(const Recipe& recipe, InnerFactory make_inner);
// Validates a method. Throws RuntimeError, with a suggested fix, for combinations that cannot work, and
// returns warnings for those that rarely work well.
std::vector<std::string> check(const MethodConfig& method, const TaskTraits& task, int nodes);

// The parts of a checkpoint that remain valid when a run resumes with a different recipe.
struct ReusableState {
  bool inner = false, outer = false, residual = false;  // optimizer states; gradient residual
};

// Returns the keys in which two recipes differ, ignoring `description`.
std::vector<std::string> differing_keys(const Recipe& old_recipe, const Recipe& new_recipe);

}  // namespace tacit
