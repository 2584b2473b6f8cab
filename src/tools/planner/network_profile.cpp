#include "planner/network_profile.h"

#include <fmt/chrono.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "runner/table.h"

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
  auto sizes = nlohmann::ordered_json::array();
  for (const SizeCost& size : operation.sizes) {
    nlohmann::ordered_json item = {
        {"bytes", size.bytes}, {"time_s", size.time_s}, {"iterations", size.iterations}};
    if (size.time_s > 0) {
      item["algbw_bytes_per_s"] = size.speed();
      item["busbw_bytes_per_s"] = size.speed() * operation.bus_factor;
    }
    sizes.push_back(item);
  }
  result["sizes"] = sizes;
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

int parse_rank(const JsonCursor& cursor, std::size_t nodes) {
  const double rank = cursor.number();
  if (rank >= static_cast<double>(nodes))
    fail("bench file: an edge refers to node {}, but there are only {} nodes", rank, nodes);
  return static_cast<int>(rank);
}

EdgeCost parse_edge(const JsonCursor& cursor, std::size_t nodes) {
  EdgeCost edge{parse_rank(cursor.at("from"), nodes), parse_rank(cursor.at("to"), nodes),
                cursor.at("latency_s").number(), std::nan("")};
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

nlohmann::json parse_file(const std::filesystem::path& file) {
  std::ifstream stream(file);
  if (!stream) fail("cannot read {}; create it with tacit bench net --json {}", file.string(), file.string());
  auto document = nlohmann::json::parse(stream, nullptr, false);
  if (document.is_discarded())
    fail("{} is not valid JSON; create it with tacit bench net --json", file.string());
  return document;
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
Link median_link(const NetworkProfile& profile, int host, bool inside) {
  std::vector<double> latencies, speeds;
  for (const EdgeCost& edge : profile.edges) {
    if (host > 1 && (edge.from / host == edge.to / host) != inside) continue;
    latencies.push_back(edge.latency_s);
    if (std::isfinite(edge.bytes_per_s)) speeds.push_back(edge.bytes_per_s);
  }
  if (speeds.empty()) fail("bench file: no edge has a bandwidth; measure sizes of at least 64K");
  return {median(latencies), 1 / median(speeds)};
}

// Derives the cost per message size from an operation that takes `rounds` rounds and in which a node sends
// `messages` messages.
Link measured_link(const OperationCost& operation, double rounds, double messages) {
  if (operation.sizes.size() < 2 || !(operation.bus_factor > 0)) {
    fail(
        "bench file: cannot fit the cost of `{}`; measure at least two sizes, for example with --sizes "
        "4K..4M",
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

nlohmann::ordered_json json_of(const NetworkProfile& profile, const std::string& backend) {
  nlohmann::ordered_json result = {{"format", profile_format},
                                   {"version", TACIT_VERSION},
                                   {"date", fmt::format("{:%FT%TZ}", fmt::gmtime(std::time(nullptr)))},
                                   {"backend", backend},
                                   {"nodes", profile.hosts.size()},
                                   {"hosts", profile.hosts}};
  auto edges = nlohmann::ordered_json::array();
  for (const EdgeCost& edge : profile.edges) {
    nlohmann::ordered_json item = {{"from", edge.from}, {"to", edge.to}, {"latency_s", edge.latency_s}};
    if (std::isfinite(edge.bytes_per_s)) item["bandwidth_bytes_per_s"] = edge.bytes_per_s;
    edges.push_back(item);
  }
  result["edges"] = edges;
  auto operations = nlohmann::ordered_json::array();
  for (const OperationCost& operation : profile.operations) operations.push_back(json_of(operation));
  result["operations"] = operations;
  result["notes"] = profile.notes;
  result["elapsed_s"] = profile.elapsed_s;
  return result;
}

NetworkProfile read_network_profile(const std::filesystem::path& file) {
  const nlohmann::json document = parse_file(file);
  const JsonCursor root(document, file.string());
  const double format = root.at("format").number();
  if (format != profile_format) {
    fail("{}: unsupported format {}, expected {}; measure again with tacit bench net", file.string(), format,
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

NetworkModel to_fabric(const NetworkProfile& profile) {
  if (profile.hosts.size() < 2) fail("bench file: only one node was measured; measure with at least two");
  NetworkModel fabric;
  const auto mean = std::find_if(profile.operations.begin(), profile.operations.end(),
                                 [](const OperationCost& item) { return item.name == "mean"; });
  if (mean != profile.operations.end()) fabric.all_reduce_link = measured_link(*mean, 2, 1);
  if (profile.edges.empty()) {
    if (!fabric.all_reduce_link) fail("bench file: contains neither edge nor all-reduce measurements");
    fabric.inter_host = fabric.intra_host = *fabric.all_reduce_link;
    return fabric;
  }
  fabric.nodes_per_host = ranks_per_host(profile.hosts);
  fabric.inter_host = median_link(profile, fabric.nodes_per_host, false);
  if (const OperationCost* round = simplest_round(profile); round != nullptr && fabric.nodes_per_host == 1) {
    const double speed = fabric.inter_host.s_per_byte;  // for a single message
    fabric.inter_host = measured_link(*round, 1, round->bus_factor);
    fabric.inter_host.s_per_byte = speed;
  }
  fabric.intra_host =
      fabric.nodes_per_host > 1 ? median_link(profile, fabric.nodes_per_host, true) : fabric.inter_host;
  return fabric;
}

}  // namespace tacit
