#include "forecast/survey_file.h"

#include <fmt/chrono.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "runner/table.h"

namespace tacit {
namespace {

constexpr int survey_format = 1;

nlohmann::ordered_json json_of(const OperationCost& operation) {
  const LinearCost line = operation.line();
  nlohmann::ordered_json result = {{"name", operation.name},
                                   {"alpha_s", line.alpha_s},
                                   {"beta_s_per_byte", line.beta_s_per_byte},
                                   {"bus_factor", operation.bus_factor}};
  if (!operation.left_out.empty()) result["left_out"] = operation.left_out;
  auto sizes = nlohmann::ordered_json::array();
  for (const SizeCost& size : operation.sizes) {
    nlohmann::ordered_json one = {
        {"bytes", size.bytes}, {"time_s", size.time_s}, {"iterations", size.iterations}};
    if (size.time_s > 0) {
      one["algbw_bytes_per_s"] = size.speed();
      one["busbw_bytes_per_s"] = size.speed() * operation.bus_factor;
    }
    sizes.push_back(one);
  }
  result["sizes"] = sizes;
  return result;
}

// A JSON value that knows where in which file it stands.
class Spot {
 public:
  Spot(const nlohmann::json& value, std::string name) : value_(value), name_(std::move(name)) {}

  [[nodiscard]] Spot at(const std::string& key) const {
    if (!value_.is_object() || !value_.contains(key)) fail("{}: no field `{}`", name_, key);
    return {value_[key], fmt::format("{}: {}", name_, key)};
  }
  [[nodiscard]] bool has(const std::string& key) const { return value_.contains(key); }
  [[nodiscard]] double number() const {
    if (!value_.is_number() || !(value_.get<double>() >= 0)) fail("{} must be a number from 0 on", name_);
    return value_.get<double>();
  }
  [[nodiscard]] std::string text() const {
    if (!value_.is_string()) fail("{} must be a text", name_);
    return value_.get<std::string>();
  }
  [[nodiscard]] std::vector<Spot> items() const {
    if (!value_.is_array()) fail("{} must be a list", name_);
    std::vector<Spot> all;
    for (std::size_t k = 0; k < value_.size(); ++k)
      all.emplace_back(value_[k], fmt::format("{}[{}]", name_, k));
    return all;
  }

 private:
  const nlohmann::json& value_;
  std::string name_;
};

int rank_in(const Spot& place, std::size_t nodes) {
  const double rank = place.number();
  if (rank >= static_cast<double>(nodes))
    fail("bench file: an edge of node {}, but there are {}", rank, nodes);
  return static_cast<int>(rank);
}

EdgeCost edge_in(const Spot& place, std::size_t nodes) {
  EdgeCost edge{rank_in(place.at("from"), nodes), rank_in(place.at("to"), nodes),
                place.at("latency_s").number(), std::nan("")};
  if (place.has("bandwidth_bytes_per_s")) edge.bytes_per_s = place.at("bandwidth_bytes_per_s").number();
  if (edge.bytes_per_s == 0)
    fail("bench file: the edge from {} to {} has a bandwidth of 0", edge.from, edge.to);
  return edge;
}

OperationCost operation_in(const Spot& place) {
  OperationCost operation{place.at("name").text(), place.at("bus_factor").number(), {}, ""};
  for (const Spot& size : place.at("sizes").items()) {
    operation.sizes.push_back(
        {static_cast<std::size_t>(size.at("bytes").number()), size.at("time_s").number(), 0});
  }
  return operation;
}

nlohmann::json parsed(const std::filesystem::path& file) {
  std::ifstream stream(file);
  if (!stream)
    fail("{}: cannot be read; write one with tacit bench net --json {}", file.string(), file.string());
  auto document = nlohmann::json::parse(stream, nullptr, false);
  if (document.is_discarded()) fail("{} is no JSON; tacit bench net --json writes it", file.string());
  return document;
}

// Ranks a host; 1 where they do not follow each other evenly or all live on one.
int ranks_a_host(const std::vector<std::string>& hosts) {
  const auto other =
      std::find_if(hosts.begin(), hosts.end(), [&](const auto& host) { return host != hosts[0]; });
  const auto size = static_cast<std::size_t>(other - hosts.begin());
  if (other == hosts.end() || hosts.size() % size != 0) return 1;
  for (std::size_t k = 0; k < hosts.size(); ++k) {
    if (hosts[k] != hosts[k / size * size]) return 1;
  }
  return static_cast<int>(size);
}

// Of the edges inside hosts, or of those between them; where there are none, all.
Link link_of(const Survey& survey, int host, bool inside) {
  std::vector<double> latencies, speeds;
  for (const EdgeCost& edge : survey.edges) {
    if (host > 1 && (edge.from / host == edge.to / host) != inside) continue;
    latencies.push_back(edge.latency_s);
    if (std::isfinite(edge.bytes_per_s)) speeds.push_back(edge.bytes_per_s);
  }
  if (speeds.empty()) fail("bench file: no edge with a bandwidth; measure vectors of 64K at least");
  return {median(latencies), 1 / median(speeds)};
}

// What an operation of so many rounds was measured to take, by the bytes of a message, of which a node sends
// `messages`.
Link as_measured(const OperationCost& operation, double rounds, double messages) {
  if (operation.sizes.size() < 2 || !(operation.bus_factor > 0)) {
    fail(
        "bench file: what `{}` costs by length cannot be told; measure two sizes at least, as --sizes 4K..4M "
        "does",
        operation.name);
  }
  const LinearCost line = operation.line();
  const double factor = operation.bus_factor / messages;
  Link link{line.alpha_s / rounds, line.beta_s_per_byte / operation.bus_factor};
  for (const SizeCost& size : operation.sizes) {
    const double busy_s = std::max(0.0, size.time_s - line.alpha_s) / messages;
    link.transfer_times.push_back({factor * static_cast<double>(size.bytes), busy_s});
  }
  return link;
}

// The round in which nodes send the fewest messages; null where none was measured.
const OperationCost* simplest_round(const Survey& survey) {
  const OperationCost* least = nullptr;
  for (const OperationCost& one : survey.operations) {
    if (one.name == "mean" || one.sizes.empty()) continue;
    if (least == nullptr || one.bus_factor < least->bus_factor) least = &one;
  }
  return least;
}

}  // namespace

nlohmann::ordered_json json_of(const Survey& survey, const std::string& world) {
  nlohmann::ordered_json result = {{"format", survey_format},
                                   {"version", TACIT_VERSION},
                                   {"date", fmt::format("{:%FT%TZ}", fmt::gmtime(std::time(nullptr)))},
                                   {"world", world},
                                   {"nodes", survey.hosts.size()},
                                   {"hosts", survey.hosts}};
  auto edges = nlohmann::ordered_json::array();
  for (const EdgeCost& edge : survey.edges) {
    nlohmann::ordered_json one = {{"from", edge.from}, {"to", edge.to}, {"latency_s", edge.latency_s}};
    if (std::isfinite(edge.bytes_per_s)) one["bandwidth_bytes_per_s"] = edge.bytes_per_s;
    edges.push_back(one);
  }
  result["edges"] = edges;
  auto operations = nlohmann::ordered_json::array();
  for (const OperationCost& operation : survey.operations) operations.push_back(json_of(operation));
  result["operations"] = operations;
  result["remarks"] = survey.remarks;
  result["took_s"] = survey.took_s;
  return result;
}

Survey read_survey(const std::filesystem::path& file) {
  const nlohmann::json document = parsed(file);
  const Spot all(document, file.string());
  const double format = all.at("format").number();
  if (format != survey_format) {
    fail("{}: format {}, but this program reads {}; measure again with tacit bench net", file.string(),
         format, survey_format);
  }
  Survey survey;
  for (const Spot& host : all.at("hosts").items()) survey.hosts.push_back(host.text());
  for (const Spot& edge : all.at("edges").items()) survey.edges.push_back(edge_in(edge, survey.hosts.size()));
  for (const Spot& one : all.at("operations").items()) survey.operations.push_back(operation_in(one));
  return survey;
}

Fabric fabric_of(const Survey& survey) {
  if (survey.hosts.size() < 2) fail("bench file: one node has no network; measure with at least two");
  Fabric fabric;
  const auto mean = std::find_if(survey.operations.begin(), survey.operations.end(),
                                 [](const OperationCost& one) { return one.name == "mean"; });
  if (mean != survey.operations.end()) fabric.averages = as_measured(*mean, 2, 1);
  if (survey.edges.empty()) {
    if (!fabric.averages) fail("bench file: neither edges nor averages");
    fabric.between = fabric.inside = *fabric.averages;
    return fabric;
  }
  fabric.host = ranks_a_host(survey.hosts);
  fabric.between = link_of(survey, fabric.host, false);
  if (const OperationCost* round = simplest_round(survey); round != nullptr && fabric.host == 1) {
    const double speed = fabric.between.s_per_byte;  // of one message alone
    fabric.between = as_measured(*round, 1, round->bus_factor);
    fabric.between.s_per_byte = speed;
  }
  fabric.inside = fabric.host > 1 ? link_of(survey, fabric.host, true) : fabric.between;
  return fabric;
}

}  // namespace tacit
