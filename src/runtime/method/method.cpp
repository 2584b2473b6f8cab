#include "method/method.h"

#include <cmath>

namespace tacit {

MethodConfig MethodConfig::with(const Recipe& other) const {
  return make_method(other, make_inner);
}

double MethodConfig::lr(long step, const Horizon& horizon) const {
  const double base_lr = inner->lr(step, horizon.steps);
  if (lr_scale == LrScale::none) return base_lr;
  return base_lr * (lr_scale == LrScale::linear ? horizon.nodes : std::sqrt(horizon.nodes));
}

const CodecConfig& MethodConfig::gradient_codec(SyncAction due) const {
  return due == SyncAction::gradients && gradients->decodes_correction ? *exact : *gradients;
}

bool MethodConfig::is_dense() const {
  const auto is_exact = [](const CodecConfig& used) { return used.element_type == DType::float32; };
  const bool compresses =
      !is_exact(*codec) || !is_exact(*global_codec) || !(is_exact(*gradients) || gradients->two_means);
  const bool has_partial_rounds =
      recipe.delay > 0 || recipe.fragments > 1 || recipe.merge > 0 || recipe.group_size > 1;
  const bool keeps_vectors = correction != Correction::none ||
                             optimizer_state != OptimizerStatePolicy::keep || outer->needs_shared_model ||
                             outer_on == OuterOn::gossip || schedule->wants_drift;
  const bool adapts = schedule->adapts_to_link || looks_ahead || rescales;
  return !compresses && !has_partial_rounds && !keeps_vectors && !adapts;
}

double MethodConfig::gradient_buckets(const Layout& layout) const {
  const auto bucket = static_cast<double>(gradients->bucket_elements);
  return bucket > 0 ? std::ceil(static_cast<double>(layout.size()) / bucket) : 1;
}

GossipMode MethodConfig::gossip_mode() const {
  const auto dtype = codec->element_type;
  if (!dtype) return GossipMode::choco;
  return *dtype == DType::float32 ? GossipMode::exact : GossipMode::quantized;
}

MethodConfig make_method(const Recipe& recipe, InnerFactory make_inner) {
  MethodConfig method;
  method.recipe = recipe;
  method.global_codec = codecs().make(recipe.global_codec);
  const bool is_cast = method.global_codec->element_type.has_value();
  method.topology = topologies().make(recipe.topology);
  method.schedule = schedules().make(recipe.schedule);
  const ParsedSpec fallback{method.schedule->adapts_to_link ? "bf16" : "dense", {}};
  method.gradients = codecs().make(method.all_reduces_gradients() ? recipe.gradients
                                   : is_cast                      ? recipe.global_codec
                                                                  : fallback);
  method.codec = codecs().make(recipe.codec);
  method.exact = codecs().make("dense(bucket=0)");
  method.outer = outer_optimizers().make(recipe.outer);
  method.inner = make_inner(recipe);
  method.make_inner = std::move(make_inner);
  if (recipe.correction != "none")
    method.correction = recipe.correction == "d2" ? Correction::d2 : Correction::tracking;
  if (recipe.optimizer_state != "keep") {
    method.optimizer_state =
        recipe.optimizer_state == "reset" ? OptimizerStatePolicy::reset : OptimizerStatePolicy::average;
  }
  if (recipe.lr_scale != "none")
    method.lr_scale = recipe.lr_scale == "linear" ? LrScale::linear : LrScale::root;
  if (recipe.outer_on == "gossip") method.outer_on = OuterOn::gossip;
  method.looks_ahead = recipe.delay_correction == "lookahead";
  method.rescales = recipe.rescale == "adaptive";
  return method;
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
