#include "session/json.h"

#include <cmath>
#include <nlohmann/json.hpp>

#include "session/run_config.h"

namespace tacit {

using nlohmann::ordered_json;

const char* name_of(Ending ending) {
  switch (ending) {
    case Ending::finished: return "finished";
    case Ending::reached: return "reached";
    case Ending::drained: return "drained";
    case Ending::stopped: return "stopped";
    case Ending::left: return "left";
  }
  return "unknown";
}

std::string text_of(const ordered_json& document, int indent) {
  return document.dump(indent, ' ', false, ordered_json::error_handler_t::replace);
}

void put(ordered_json& object, const char* key, double value) {
  if (std::isfinite(value)) object[key] = value;
}

ordered_json json_of(const Host& host) {
  return {{"version", host.version},
          {"compiler", host.compiler},
          {"processor", host.processor},
          {"simd", host.simd},
          {"system", host.system},
          {"cores", host.cores},
          {"memory_bytes", host.memory_bytes},
          {"huge_pages", host.huge_pages},
          {"name", host.name},
          {"command", host.command},
          {"time", host.time}};
}

ordered_json json_of(const Recipe& recipe) {
  ordered_json result = ordered_json::object();
  for (const RecipeKey& key : recipe_keys()) {
    const std::string name(key.name);
    if (const auto* whole = std::get_if<long Recipe::*>(&key.field)) {
      result[name] = recipe.**whole;
    } else if (const auto* share = std::get_if<double Recipe::*>(&key.field)) {
      result[name] = recipe.**share;
    } else {
      result[name] = get(recipe, key);
    }
  }
  return result;
}

ordered_json json_of(const RunInfo& info) {
  ordered_json result = {{"method", info.name},
                         {"task", info.task},
                         {"world", info.world},
                         {"nodes", info.nodes},
                         {"steps", info.steps},
                         {"seed", info.recipe.seed},
                         {"parameters", info.parameters},
                         {"modelled_time", info.modelled_time},
                         {"has_perplexity", info.has_perplexity},
                         {"warnings", info.warnings},
                         {"recipe", json_of(info.recipe)},
                         {"recipe_toml", print(info.recipe)}};
  put(result, "step_ms", step_ms_of(info));
  return result;
}

ordered_json json_of(const Sample& sample) {
  ordered_json result = ordered_json::object();
  for (const Field& field : fields()) {
    const double value = field.get(sample);
    const std::string name(field.name);
    if (field.whole) {
      result[name] = static_cast<long>(value);
    } else {
      put(result, name.c_str(), value);
    }
  }
  return result;
}

Sample sample_of(const ordered_json& json) {
  Sample sample;
  for (const Field& field : fields())
    field.set(sample, json.value(std::string(field.name), field.whole ? 0 : unknown));
  return sample;
}

ordered_json json_of(const PeriodChange& change) {
  ordered_json result = {
      {"step", change.step}, {"from", change.from}, {"to", change.to}, {"reason", change.reason}};
  put(result, "value", change.value);
  return result;
}

ordered_json json_of(const MemberChange& change) {
  return {{"step", change.step},       {"why", change.why},      {"generation", change.generation},
          {"members", change.members}, {"lost", change.lost},    {"joined", change.joined},
          {"places", change.places},   {"cut_in", change.cut_in}};
}

ordered_json json_of(const Spent& spent) {
  const auto listed = [&](const auto& get) {
    ordered_json all = ordered_json::array();
    for (const Spent::Node& node : spent.nodes) all.push_back(get(node));
    return all;
  };
  const auto micro = [](double seconds) { return std::round(seconds * 1e6) / 1e6; };
  const auto bytes = [&](Talk talk) {
    return listed(
        [&](const Spent::Node& node) { return std::llround(node.bytes[static_cast<std::size_t>(talk)]); });
  };
  return {{"step", spent.step},
          {"steps", spent.steps},
          {"steps_seconds", micro(spent.steps_s)},
          {"compute_seconds", listed([&](const Spent::Node& node) { return micro(node.computed_s); })},
          {"mixing_seconds", listed([&](const Spent::Node& node) { return micro(node.mixed_s); })},
          {"exposed_seconds", listed([&](const Spent::Node& node) { return micro(node.waited_s); })},
          {"gradients_bytes", bytes(Talk::gradients)},
          {"gossip_bytes", bytes(Talk::gossip)},
          {"averages_bytes", bytes(Talk::averages)}};
}

ordered_json json_of(const Summary& summary) {
  const Sample& last = summary.last;
  ordered_json result = {
      {"method", summary.info.name}, {"steps", last.step}, {"ending", name_of(summary.ending)}};
  put(result, "loss", last.loss);
  put(result, "accuracy", last.accuracy);
  put(result, "averaged_share", averaged_share(last));
  put(result, "mb_sent", last.bytes / 1e6);
  put(result, "time_s", last.time_s);
  result["modelled_time"] = summary.info.modelled_time;
  put(result, "step_ms", step_ms_of(summary.info));
  put(result, "wall_s", summary.wall_s);
  if (summary.reached_step >= 0) result["reached_step"] = summary.reached_step;
  put(result, "reached_s", summary.reached_s);
  result["last"] = json_of(last);
  return result;
}

}  // namespace tacit
