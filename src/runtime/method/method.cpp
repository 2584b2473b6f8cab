#include "method/method.h"

#include <fmt/ranges.h>

#include <cmath>

namespace tacit {
namespace {

// Returns whether two specs name the same stateful policy with the same number of buffers.
template <class T>
bool has_same_state(const Spec& old_recipe, const Spec& new_recipe, const std::unique_ptr<T>& old_one,
                    const std::unique_ptr<T>& new_one) {
  return old_recipe.name == new_recipe.name && old_one->num_buffers() == new_one->num_buffers() &&
         new_one->num_buffers() > 0;
}

}  // namespace

double Method::lr(long step, const Horizon& horizon) const {
  const double base_lr = inner->lr(step, horizon.steps);
  if (lr_scale == LrScale::none) return base_lr;
  return base_lr * (lr_scale == LrScale::linear ? horizon.nodes : std::sqrt(horizon.nodes));
}

const Codec& Method::gradient_codec(SyncAction due) const {
  return due == SyncAction::gradients && gradients->decodes_correction ? *exact : *gradients;
}

GossipMode Method::gossip_mode() const {
  const auto dtype = codec->element_type;
  if (!dtype) return GossipMode::choco;
  return *dtype == DType::float32 ? GossipMode::exact : GossipMode::quantized;
}

Method make_method(const Recipe& recipe) {
  Method method;
  method.recipe = recipe;
  method.global_codec = codecs().make(recipe.global_codec);
  const bool only_rounds = method.global_codec->element_type.has_value();
  method.gradients = codecs().make(method.all_reduces_gradients() ? recipe.gradients
                                   : only_rounds                  ? recipe.global_codec
                                                                  : Spec{"dense", {}});
  method.topology = topologies().make(recipe.topology);
  method.schedule = schedules().make(recipe.schedule);
  method.codec = codecs().make(recipe.codec);
  method.exact = codecs().make("dense(bucket=0)");
  method.outer = outer_optimizers().make(recipe.outer);
  method.inner = inner_optimizers().make(recipe.inner);
  if (recipe.correction != "none")
    method.correction = recipe.correction == "d2" ? Correction::d2 : Correction::tracking;
  if (recipe.optimizer_state != "keep") {
    method.optimizer_state =
        recipe.optimizer_state == "reset" ? OptimizerStatePolicy::reset : OptimizerStatePolicy::average;
  }
  if (recipe.lr_scale != "none")
    method.lr_scale = recipe.lr_scale == "linear" ? LrScale::linear : LrScale::root;
  if (recipe.outer_on == "gossip") method.outer_on = OuterOn::gossip;
  return method;
}

std::string ReusableState::describe() const {
  std::vector<const char*> names;
  if (inner) names.push_back("`inner`");
  if (outer) names.push_back("`outer`");
  if (residual) names.push_back("`gradients`");
  return names.empty() ? "" : fmt::format("the state of {}", fmt::join(names, " and "));
}

ReusableState reusable_state(const Recipe& old_recipe, const Recipe& new_recipe) {
  const Method old_one = make_method(old_recipe), new_one = make_method(new_recipe);
  // otherwise the models would diverge
  const bool keeps_equal = old_one.keeps_models_equal() || !new_one.keeps_models_equal();
  return {
      keeps_equal && has_same_state(old_recipe.inner, new_recipe.inner, old_one.inner, new_one.inner),
      has_same_state(old_recipe.outer, new_recipe.outer, old_one.outer, new_one.outer),
      new_one.gradients->needs_error_feedback && print(old_recipe.gradients) == print(new_recipe.gradients)};
}

std::vector<std::string> differing_keys(const Recipe& old_recipe, const Recipe& new_recipe) {
  std::vector<std::string> names;
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name != "description" && get(old_recipe, key) != get(new_recipe, key))
      names.emplace_back(key.name);
  }
  return names;
}

}  // namespace tacit
