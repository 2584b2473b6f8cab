#include "planner/network_profile.h"

#include <fmt/chrono.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "base/median.h"
#include "files/json.h"

namespace tacit {
namespace {

constexpr int profile_format = 2;

nlohmann::ordered_json json_of(const OperationCost& operation) {
  const LinearCost line = operation.line();
  nlohmann::ordered_json result = {{"name", operation.name},
                                   {"alpha_s", line.alpha_s},
                                   {"beta_s_per_byte", line.beta_s_per_byte},
                                   {"bus_factor", operation.bus_factor}};
  if (!operation.skip_reason.empty()) result["skipped"] = operation.skip_reason;
  auto& sizes = result["sizes"] = nlohmann::ordered_json::array();
  for (const SizeCost& size : operation.sizes) {
    nlohmann::ordered_json item = {
        {"bytes", size.bytes}, {"time_s", size.time_s}, {"iterations", size.iterations}};
    set_if_finite(item, "algbw_bytes_per_s", size.speed());
    set_if_finite(item, "busbw_bytes_per_s", size.speed() * operation.bus_factor);
    sizes.push_back(item);
  }
  return result;
}

// A JSON value with its location in the file, for error messages.
class JsonCursor {
 public:
  JsonCursor(const nlohmann::json& value, std::string name) : value_(value), name_(std::move(name)) {}

  [[nodiscard]] JsonCursor at(const std::string& key) const {
    if (!value_.is_object() || !value_.contains(key)) fail("{}: missing field `{}`", name_, key);
    return {value_[key], fmt::format("{}: {}", name_, key)};
  }
  [[nodiscard]] bool has(const std::string& key) const { return value_.contains(key); }
  [[nodiscard]] double number() const {
    if (!value_.is_number() || !(value_.get<double>() >= 0)) fail("{} must be a non-negative number", name_);
    return value_.get<double>();
  }
  [[nodiscard]] std::string text() const {
    if (!value_.is_string()) fail("{} must be a string", name_);
    return value_.get<std::string>();
  }
  [[nodiscard]] std::vector<JsonCursor> items() const {
    if (!value_.is_array()) fail("{} must be a list", name_);
    std::vector<JsonCursor> all;
    for (std::size_t k = 0; k < value_.size(); ++k)
      all.emplace_back(value_[k], fmt::format("{}[{}]", name_, k));
    return all;
  }

 private:
  const nlohmann::json& value_;
  std::string name_;
};

EdgeCost parse_edge(const JsonCursor& cursor, std::size_t nodes) {
  const auto rank_at = [&](const char* key) {
    const double rank = cursor.at(key).number();
    if (rank >= static_cast<double>(nodes))
      fail("bench file: an edge refers to node {}, but there are only {} nodes", rank, nodes);
    return static_cast<int>(rank);
  };
  EdgeCost edge{rank_at("from"), rank_at("to"), cursor.at("latency_s").number(), std::nan("")};
  if (cursor.has("bandwidth_bytes_per_s")) edge.bytes_per_s = cursor.at("bandwidth_bytes_per_s").number();
  if (edge.bytes_per_s == 0)
    fail("bench file: the edge from {} to {} has a bandwidth of 0", edge.from, edge.to);
  return edge;
}

OperationCost parse_operation(const JsonCursor& cursor) {
  OperationCost operation{cursor.at("name").text(), cursor.at("bus_factor").number(), {}, ""};
  for (const JsonCursor& size : cursor.at("sizes").items()) {
    operation.sizes.push_back(
        {static_cast<std::size_t>(size.at("bytes").number()), size.at("time_s").number(), 0});
  }
  return operation;
}

// Returns the number of ranks per host, or 1 if the layout is irregular or there is only one host.
int ranks_per_host(const std::vector<std::string>& hosts) {
  const auto other =
      std::find_if(hosts.begin(), hosts.end(), [&](const auto& host) { return host != hosts[0]; });
  const auto size = static_cast<std::size_t>(other - hosts.begin());
  if (other == hosts.end() || hosts.size() % size != 0) return 1;
  for (std::size_t k = 0; k < hosts.size(); ++k) {
    if (hosts[k] != hosts[k / size * size]) return 1;
  }
  return static_cast<int>(size);
}

// Returns the median link within or between hosts. Uses all edges if there is one rank per host.
LinkModel median_link(const NetworkProfile& profile, int per_host, bool inside) {
  std::vector<double> latencies, speeds;
  for (const EdgeCost& edge : profile.edges) {
    if (per_host > 1 && (edge.from / per_host == edge.to / per_host) != inside) continue;
    latencies.push_back(edge.latency_s);
    if (std::isfinite(edge.bytes_per_s)) speeds.push_back(edge.bytes_per_s);
  }
  if (speeds.empty()) fail("bench file: no edge has a bandwidth; measure sizes of at least 64K");
  return {median(latencies), 1 / median(speeds)};
}

// Derives the cost per message size from an operation that takes `rounds` rounds and in which a node sends
// `messages` messages.
LinkModel measured_link(const OperationCost& operation, double rounds, double messages) {
  if (operation.sizes.size() < 2 || !(operation.bus_factor > 0)) {
    fail(
        "bench file: cannot fit the cost of `{}`; measure at least two sizes, for example with --sizes "
        "4K..4M",
        operation.name);
  }
  const LinearCost line = operation.line();
  const double factor = operation.bus_factor / messages;
  LinkModel link{line.alpha_s / rounds, line.beta_s_per_byte / operation.bus_factor};
  for (const SizeCost& size : operation.sizes) {
    const double busy_s = std::max(0.0, size.time_s - line.alpha_s) / messages;
    link.transfer_times.push_back({factor * static_cast<double>(size.bytes), busy_s});
  }
  return link;
}

// Returns the gossip round with the fewest messages per node, or null if none was measured.
const OperationCost* simplest_round(const NetworkProfile& profile) {
  const OperationCost* simplest = nullptr;
  for (const OperationCost& item : profile.operations) {
    if (item.name == "mean" || item.sizes.empty()) continue;
    if (simplest == nullptr || item.bus_factor < simplest->bus_factor) simplest = &item;
  }
  return simplest;
}

}  // namespace

LinearCost fit(const std::vector<SizeCost>& sizes) {
  double sum_w = 0, sum_x = 0, sum_xx = 0, sum_y = 0, sum_xy = 0;
  for (const SizeCost& size : sizes) {
    if (size.time_s <= 0) continue;
    const auto bytes = static_cast<double>(size.bytes);
    const double weight = 1 / (size.time_s * size.time_s);
    sum_w += weight;
    sum_x += weight * bytes;
    sum_xx += weight * bytes * bytes;
    sum_y += weight * size.time_s;
    sum_xy += weight * bytes * size.time_s;
  }
  const double determinant = sum_w * sum_xx - sum_x * sum_x;
  if (sizes.size() < 2 || !(determinant > 0)) return {sum_w > 0 ? sum_y / sum_w : 0, 0};
  const LinearCost line{(sum_y * sum_xx - sum_xy * sum_x) / determinant,
                        (sum_xy * sum_w - sum_y * sum_x) / determinant};
  if (line.alpha_s < 0) return {0, sum_xy / sum_xx};
  if (line.beta_s_per_byte < 0) return {sum_y / sum_w, 0};
  return line;
}

nlohmann::ordered_json json_of(const NetworkProfile& profile, const std::string& backend) {
  auto edges = nlohmann::ordered_json::array(), operations = edges;
  for (const EdgeCost& edge : profile.edges) {
    edges.push_back({{"from", edge.from}, {"to", edge.to}, {"latency_s", edge.latency_s}});
    set_if_finite(edges.back(), "bandwidth_bytes_per_s", edge.bytes_per_s);
  }
  for (const OperationCost& operation : profile.operations) operations.push_back(json_of(operation));
  return {{"format", profile_format},
          {"version", TACIT_VERSION},
          {"date", fmt::format("{:%FT%TZ}", fmt::gmtime(std::time(nullptr)))},
          {"backend", backend},
          {"nodes", profile.hosts.size()},
          {"hosts", profile.hosts},
          {"edges", edges},
          {"operations", operations},
          {"notes", profile.notes},
          {"elapsed_s", profile.elapsed_s}};
}

NetworkProfile read_network_profile(const std::filesystem::path& file) {
  std::ifstream stream(file);
  if (!stream) fail("cannot read {0}; create it with tacit-bench net --json {0}", file.string());
  const auto document = nlohmann::json::parse(stream, nullptr, false);
  if (document.is_discarded())
    fail("{} is not valid JSON; create it with tacit-bench net --json", file.string());
  const JsonCursor root(document, file.string());
  const double format = root.at("format").number();
  if (format != profile_format) {
    fail("{}: unsupported format {}, expected {}; measure again with tacit-bench net", file.string(), format,
         profile_format);
  }
  NetworkProfile profile;
  for (const JsonCursor& host : root.at("hosts").items()) profile.hosts.push_back(host.text());
  for (const JsonCursor& edge : root.at("edges").items())
    profile.edges.push_back(parse_edge(edge, profile.hosts.size()));
  for (const JsonCursor& item : root.at("operations").items())
    profile.operations.push_back(parse_operation(item));
  return profile;
}

NetworkModel to_network_model(const NetworkProfile& profile) {
  if (profile.hosts.size() < 2) fail("bench file: only one node was measured; measure with at least two");
  NetworkModel network;
  const auto mean = std::ranges::find(profile.operations, "mean", &OperationCost::name);
  if (mean != profile.operations.end()) network.all_reduce_link = measured_link(*mean, 2, 1);
  if (profile.edges.empty()) {
    if (!network.all_reduce_link) fail("bench file: contains neither edge nor all-reduce measurements");
    network.inter_host = network.intra_host = *network.all_reduce_link;
    return network;
  }
  network.nodes_per_host = ranks_per_host(profile.hosts);
  network.inter_host = median_link(profile, network.nodes_per_host, false);
  if (const OperationCost* round = simplest_round(profile); round != nullptr && network.nodes_per_host == 1) {
    const double s_per_byte = network.inter_host.s_per_byte;  // for a single message
    network.inter_host = measured_link(*round, 1, round->bus_factor);
    network.inter_host.s_per_byte = s_per_byte;
  }
  network.intra_host =
      network.nodes_per_host > 1 ? median_link(profile, network.nodes_per_host, true) : network.inter_host;
  return network;
}

}  // namespace tacit
