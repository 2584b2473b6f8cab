// A recipe with its policies constructed: their settings, shared by all nodes.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "codec/codec.h"
#include "inner/inner.h"
#include "method/recipe.h"
#include "outer/outer.h"
#include "schedule/schedule.h"
#include "topology/topology.h"

namespace tacit {

class TaskTraits;

// How neighbours hear of each other's models.
enum class GossipMode : unsigned char {
  exact,      // the model itself
  quantised,  // every number for itself: what is lost is lost, but the mean is kept
  choco,      // differences from public copies that everybody keeps up (CHOCO-SGD)
};

// What a recipe says with a word each.
enum class Correct : unsigned char { none, d2, tracking };
enum class Momentum : unsigned char { keep, average, reset };
enum class Scale : unsigned char { none, linear, root };
enum class OuterOn : unsigned char { averages, gossip };

struct Method {
  Recipe recipe;
  std::unique_ptr<Codec> gradients;  // as averages or dense where the schedule alone asks for them
  std::unique_ptr<Topology> topology;
  std::unique_ptr<Schedule> schedule;
  std::unique_ptr<Codec> codec, global_codec;
  std::unique_ptr<Codec> exact;  // inside groups
  std::unique_ptr<Outer> outer;
  std::unique_ptr<Inner> inner;
  Correct correct = Correct::none;
  Momentum momentum = Momentum::keep;
  Scale scale = Scale::none;
  OuterOn outer_on = OuterOn::averages;

  // The rate of `inner` on so many nodes.
  [[nodiscard]] double rate(long step, const Horizon& horizon) const;
  // Whether parameters are mixed with neighbours between global averages.
  [[nodiscard]] bool gossips() const { return recipe.topology.name != "none"; }
  // Whether some round is heard by everybody, so that decisions need no message of their own.
  [[nodiscard]] bool heard_by_all() const { return shares_gradients() || schedule->averages(); }
  // Whether gradients are averaged over everyone in every step.
  [[nodiscard]] bool shares_gradients() const { return recipe.gradients.name != "none"; }
  // Whether all nodes hold the same bits after each step: the same gradient moves the same model, and no
  // mixing rounds it in an order of its own.
  [[nodiscard]] bool keeps_models_equal() const {
    return shares_gradients() && !gradients->corrects() && !gossips();
  }
  // The codec of a gradient average that is due: a warm-up that is to keep models equal says the whole where
  // the codec holds nothing together.
  [[nodiscard]] const Codec& gradient_codec(Due due) const;
  [[nodiscard]] GossipMode gossip_mode() const;
  // Whether a global average is one of differences from the last.
  [[nodiscard]] bool averages_differences() const { return global_codec->element_type() != Number::float32; }
  // Numbers that travel beside a global average.
  [[nodiscard]] std::size_t average_scalars() const {
    return schedule->wants_wait_share() ? 8 : schedule->wants_times() ? 7 : 5;
  }
  // Returns the number of scalars that are sent with a gradient.
  [[nodiscard]] std::size_t gradient_scalars() const { return schedule->wants_wait_share() ? 4 : 3; }
};

// Whether an average of that many nodes is made slice by slice (SlicedMean). Of two nodes, or where steps
// go on meanwhile (`flies`), each hears the others' whole messages.
inline bool in_slices(const Codec& codec, int nodes, bool flies) {
  return !codec.element_type() && !codec.summable() && nodes > 2 && !flies;
}

// Throws Error for a name or parameter that does not exist.
Method make_method(const Recipe& recipe);
// The one place that refuses combinations that cannot work, with an Error that says what to use instead, and
// returns warnings of those that seldom do.
std::vector<std::string> check(const Method& method, const TaskTraits& task, int nodes);

// What of the state that one recipe has left still means the same to another.
struct Kept {
  bool inner = false, outer = false, residual = false;  // buffers of these names

  [[nodiscard]] bool takes(const std::string& buffer) const;
  // "the state of `inner`", or nothing.
  [[nodiscard]] std::string describe() const;
};

Kept kept_of(const Recipe& before, const Recipe& now);

// The keys in which they differ, but for `about`.
std::vector<std::string> differing_keys(const Recipe& before, const Recipe& now);

}  // namespace tacit
