#include "algorithms/topology/weights_file.h"

#include <algorithm>
#include <cmath>

#include "algorithms/topology/factories.h"
#include "base/system.h"
#include "base/text.h"

namespace tacit::topology {
namespace {

constexpr std::size_t max_weights_bytes = std::size_t{64} << 20;
constexpr int max_nodes = 1 << 16;
constexpr double tolerance = 5e-6;

// The values on one line of the file.
struct WeightsLine {
  std::size_t number;
  std::vector<double> values;
};

std::vector<WeightsLine> parse_lines(std::string_view text, std::string_view name) {
  std::vector<WeightsLine> lines;
  for (std::size_t number = 1; !text.empty(); ++number) {
    std::string_view line = take_line(text);
    line = line.substr(0, line.find('#'));
    std::vector<double> values;
    for (auto word = take_word(line); !word.empty(); word = take_word(line)) {
      const auto value = parse_number<double>(word);
      if (!value || !std::isfinite(*value)) {
        fail("{}: line {}: expected a number, got '{}'", name, number, word.substr(0, 40));
      }
      values.push_back(*value);
    }
    if (!values.empty()) lines.push_back({number, std::move(values)});
  }
  return lines;
}

double checked_weight(double value, std::string_view name, std::size_t line) {
  if (value < 0 || value > 1) fail("{}: line {}: a weight must be in [0, 1], got {}", name, line, value);
  return value;
}

int checked_node(double value, std::string_view name, std::size_t line) {
  if (value < 0 || value >= max_nodes || value != std::floor(value)) {
    fail("{}: line {}: a node must be an integer in 0..{}, got {}", name, line, max_nodes - 1, value);
  }
  return static_cast<int>(value);
}

MixingWeights read_dense(const std::vector<WeightsLine>& lines, std::string_view name) {
  const std::size_t nodes = lines.size();
  if (nodes > max_nodes) fail("{}: at most {} nodes, got {} rows", name, max_nodes, nodes);
  MixingWeights result{.nodes = static_cast<int>(nodes), .links = {}};
  for (int row = 0; row < result.nodes; ++row) {
    const auto& [number, values] = lines[row];
    if (values.size() != nodes) {
      fail("{}: line {}: {} rows need {} weights each, got {}", name, number, nodes, nodes, values.size());
    }
    for (int column = 0; column < result.nodes; ++column) {
      const double weight = checked_weight(values[column], name, number);
      if (weight > 0) result.links.push_back({row, column, weight});
    }
  }
  return result;
}

MixingWeights read_sparse(const std::vector<WeightsLine>& lines, std::string_view name) {
  MixingWeights result;
  for (const auto& [number, values] : lines) {
    if (values.size() != 3)
      fail("{}: line {}: expected 'i j weight', got {} values", name, number, values.size());
    const Link link{checked_node(values[0], name, number), checked_node(values[1], name, number),
                    checked_weight(values[2], name, number)};
    result.nodes = std::max({result.nodes, link.to + 1, link.from + 1});
    result.links.push_back(link);
  }
  std::sort(result.links.begin(), result.links.end());
  const auto duplicate =
      std::adjacent_find(result.links.begin(), result.links.end(),
                         [](const Link& a, const Link& b) { return a.to == b.to && a.from == b.from; });
  if (duplicate != result.links.end())
    fail("{}: the weight of '{} {}' is given twice", name, duplicate->to, duplicate->from);
  std::erase_if(result.links, [](const Link& link) { return link.weight == 0; });
  return result;
}

// Returns the index of the first sum that is not one.
std::optional<std::size_t> find_invalid_sum(const std::vector<double>& sums) {
  const auto found =
      std::find_if(sums.begin(), sums.end(), [](double sum) { return !(std::abs(sum - 1) <= tolerance); });
  if (found == sums.end()) return std::nullopt;
  return static_cast<std::size_t>(found - sums.begin());
}

// Classifies W by its row and column sums. Throws RuntimeError if the columns do not sum to one.
Stochasticity stochasticity_of(const MixingWeights& weights, std::string_view name) {
  std::vector<double> rows(weights.nodes);
  std::vector<double> columns = rows;
  for (const auto& [to, from, weight] : weights.links) {
    rows[to] += weight;
    columns[from] += weight;
  }
  const auto row = find_invalid_sum(rows);
  const auto column = find_invalid_sum(columns);
  if (!column) return row ? Stochasticity::columns : Stochasticity::doubly;
  if (row) {
    fail(
        "{}: columns must sum to one, and for gossip rows too; row {} sums to {:.7g} and column {} to {:.7g}",
        name, *row, rows[*row], *column, columns[*column]);
  }
  fail("{}: columns must sum to one, but column {} sums to {:.7g}; the rows do: is the matrix transposed?",
       name, *column, columns[*column]);
}

std::string read_weights_file(const std::string& path) {
  std::error_code error;
  const auto bytes = std::filesystem::file_size(path, error);
  if (!error && bytes > max_weights_bytes) {
    fail("file: {} has {} bytes; the limit is {}", path, bytes, max_weights_bytes);
  }
  const auto text = try_read_file(path);
  if (!text) fail("file: cannot read '{}'; path must name a text file of weights", path);
  return *text;
}

class FileTopology final : public TopologyConfig {
 public:
  explicit FileTopology(Args& args)
      : path_(args.text("path", required, "Text file with the rows of W or with lines 'i j weight'")) {
    if (!args.is_introspecting()) weights_ = parse_weights(read_weights_file(path_), path_);
  }

  std::optional<std::string> validate(int nodes) const override {
    if (nodes <= 1 || nodes == weights_.nodes) return TopologyConfig::validate(nodes);
    return fmt::format("file: {} defines {} nodes, but the job has {}; run with {} nodes", path_,
                       weights_.nodes, nodes, weights_.nodes);
  }

  std::optional<std::string> warning(int nodes) const override {
    if (nodes != weights_.nodes)
      return fmt::format("file: {} has {} nodes and is not used", path_, weights_.nodes);
    if (is_connected(*build(nodes), nodes)) return std::nullopt;
    return fmt::format(
        "file: the graph in {} is not connected, so some nodes never receive updates from others", path_);
  }

  std::unique_ptr<Graph> make_graph(int nodes) const override {
    if (nodes == 1) return weighted_graph(1, {});
    return weighted_graph(nodes, weights_.links, weights_.stochasticity);
  }

 private:
  std::string path_;
  MixingWeights weights_;
};

}  // namespace

MixingWeights parse_weights(std::string_view text, std::string_view name) {
  if (text.size() > max_weights_bytes)
    fail("{}: a topology file must not exceed {} MiB", name, max_weights_bytes >> 20);
  const std::vector<WeightsLine> lines = parse_lines(text, name);
  if (lines.empty()) fail("{}: no weights; write n rows of n weights, or lines 'i j weight'", name);
  const bool sparse = lines.front().values.size() == 3 && lines.size() != 3;
  MixingWeights result = sparse ? read_sparse(lines, name) : read_dense(lines, name);
  result.stochasticity = stochasticity_of(result, name);
  std::erase_if(result.links, [](const Link& link) { return link.to == link.from; });
  return result;
}

std::unique_ptr<TopologyConfig> make_file(Args& args) {
  return make<FileTopology>(args);
}

}  // namespace tacit::topology
