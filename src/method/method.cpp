#include "method/method.h"

#include <fmt/ranges.h>

#include <cmath>

namespace tacit {
namespace {

// Returns whether two specs name the same stateful policy with the same number of buffers.
template <class T>
bool same(const Spelled& before, const Spelled& now, const std::unique_ptr<T>& was,
          const std::unique_ptr<T>& is) {
  return before.name == now.name && was->buffers() == is->buffers() && is->buffers() > 0;
}

}  // namespace

double Method::rate(long step, const Horizon& horizon) const {
  const double rate = inner->rate(step, horizon.steps);
  if (scale == Scale::none) return rate;
  return rate * (scale == Scale::linear ? horizon.nodes : std::sqrt(horizon.nodes));
}

const Codec& Method::gradient_codec(Due due) const {
  return due == Due::gradients && gradients->corrects() ? *exact : *gradients;
}

GossipMode Method::gossip_mode() const {
  const auto number = codec->element_type();
  if (!number) return GossipMode::choco;
  return *number == Number::float32 ? GossipMode::exact : GossipMode::quantised;
}

Method make_method(const Recipe& recipe) {
  Method method;
  method.recipe = recipe;
  method.global_codec = codecs().make(recipe.global_codec);
  const bool rounds = method.global_codec->element_type().has_value();
  method.gradients = codecs().make(method.shares_gradients() ? recipe.gradients
                                   : rounds                  ? recipe.global_codec
                                                             : Spelled{"dense", {}});
  method.topology = topologies().make(recipe.topology);
  method.schedule = schedules().make(recipe.schedule);
  method.codec = codecs().make(recipe.codec);
  method.exact = codecs().make("dense(bucket=0)");
  method.outer = outers().make(recipe.outer);
  method.inner = inners().make(recipe.inner);
  if (recipe.correct != "none") method.correct = recipe.correct == "d2" ? Correct::d2 : Correct::tracking;
  if (recipe.momentum != "keep") {
    method.momentum = recipe.momentum == "reset" ? Momentum::reset : Momentum::average;
  }
  if (recipe.scale != "none") method.scale = recipe.scale == "linear" ? Scale::linear : Scale::root;
  if (recipe.outer_on == "gossip") method.outer_on = OuterOn::gossip;
  return method;
}

std::string Kept::describe() const {
  std::vector<const char*> names;
  if (inner) names.push_back("`inner`");
  if (outer) names.push_back("`outer`");
  if (residual) names.push_back("`gradients`");
  return names.empty() ? "" : fmt::format("the state of {}", fmt::join(names, " and "));
}

Kept kept_of(const Recipe& before, const Recipe& now) {
  const Method was = make_method(before), is = make_method(now);
  // otherwise the models would diverge
  const bool alike = was.keeps_models_equal() || !is.keeps_models_equal();
  return {alike && same(before.inner, now.inner, was.inner, is.inner),
          same(before.outer, now.outer, was.outer, is.outer),
          is.gradients->biased() && print(before.gradients) == print(now.gradients)};
}

std::vector<std::string> differing_keys(const Recipe& before, const Recipe& now) {
  std::vector<std::string> names;
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name != "description" && get(before, key) != get(now, key)) names.emplace_back(key.name);
  }
  return names;
}

}  // namespace tacit
