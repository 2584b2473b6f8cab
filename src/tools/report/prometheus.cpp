#include "report/prometheus.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>

namespace tacit {
namespace {

constexpr std::array<std::string_view, traffic_kinds> traffic_names = {"gradients", "gossip", "averages"};

// Escapes a label value.
std::string escape_label(std::string_view text) {
  std::string out;
  for (const char c : text) {
    if (c == '\\' || c == '"') out += '\\';
    out += c == '\n' ? "\\n" : std::string(1, c);
  }
  return out;
}

// Returns the deepest directory that contains all runs.
std::filesystem::path common_directory(std::span<const RunLog* const> runs) {
  std::filesystem::path common;
  for (const RunLog* run : runs) {
    const auto parent =
        std::filesystem::absolute(run->directory / "").lexically_normal().parent_path().parent_path();
    if (common.empty()) common = parent;
    while (std::mismatch(common.begin(), common.end(), parent.begin(), parent.end()).first != common.end()) {
      common = common.parent_path();
    }
  }
  return common;
}

std::string run_label(const RunLog& run, const std::filesystem::path& common) {
  return std::filesystem::absolute(run.directory / "")
      .lexically_normal()
      .parent_path()
      .lexically_relative(common)
      .string();
}

// The samples of one metric for one run.
class MetricWriter {
 public:
  MetricWriter(std::string_view metric, const std::string& run)
      : metric_(metric), run_(fmt::format("run=\"{}\"", escape_label(run))) {}

  void add(double value, const std::string& labels = "", std::string_view suffix = "") {
    if (std::isnan(value)) return;
    text_ +=
        fmt::format("{}{}{{{}{}{}}} {}\n", metric_, suffix, run_, labels.empty() ? "" : ",", labels, value);
  }
  void add_ranks(const RunLog& run, double RankStats::Node::*seconds) {
    for (std::size_t rank = 0; rank < run.rank_stats.nodes.size(); ++rank) {
      add(run.rank_stats.nodes[rank].*seconds, fmt::format("rank=\"{}\"", rank));
    }
  }
  [[nodiscard]] const std::string& text() const { return text_; }

 private:
  std::string_view metric_;
  std::string run_, text_;
};

void add_bytes(MetricWriter& lines, const RunLog& run) {
  for (std::size_t rank = 0; rank < run.rank_stats.nodes.size(); ++rank) {
    for (std::size_t kind = 0; kind < traffic_kinds; ++kind) {
      lines.add(run.rank_stats.nodes[rank].bytes[kind],
                fmt::format("rank=\"{}\",op=\"{}\"", rank, traffic_names[kind]));
    }
  }
}

void add_steps(MetricWriter& lines, const RunLog& run) {
  double count = 0;
  for (std::size_t k = 0; k < run.rank_stats.step_histogram.size(); ++k) {
    count += run.rank_stats.step_histogram[k];
    const bool last = k == step_time_bounds.size();
    lines.add(count, last ? "le=\"+Inf\"" : fmt::format("le=\"{}\"", step_time_bounds[k]), "_bucket");
  }
  lines.add(run.rank_stats.total_step_s, "", "_sum");
  lines.add(count, "", "_count");
}

struct Family {
  Metric metric;
  void (*add)(MetricWriter&, const RunLog&);
};

constexpr Family families[] = {
    {{"tacit_steps_total", "counter", "Local steps taken."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(run.last("step")); }},
    {{"tacit_loss", "gauge", "Loss of the averaged model on the evaluation set."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(run.last("val/loss")); }},
    {{"tacit_train_loss", "gauge", "Mean loss of the latest batches."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(run.last("train/loss")); }},
    {{"tacit_accuracy", "gauge", "Accuracy of the averaged model."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(run.last("val/accuracy")); }},
    {{"tacit_consensus_distance", "gauge", "Mean squared distance of nodes from their average."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(run.last("comm/consensus_distance")); }},
    {{"tacit_sync_period", "gauge", "Steps between global averages; 0 if none are scheduled."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(run.last("comm/period")); }},
    {{"tacit_samples_per_second", "gauge", "Training samples per second, summed over nodes."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(run.last("perf/samples_per_sec")); }},
    {{"tacit_members", "gauge", "Number of participating nodes."},
     [](MetricWriter& lines, const RunLog& run) {
       lines.add(static_cast<double>(run.members > 0 ? run.members : run.nodes));
     }},
    {{"tacit_membership_generation", "gauge", "Starts at 1 and increases with each membership change."},
     [](MetricWriter& lines, const RunLog& run) { lines.add(static_cast<double>(run.generation)); }},
    {{"tacit_comm_bytes_total", "counter", "Bytes sent by a rank, by operation."}, add_bytes},
    {{"tacit_comm_seconds_total", "counter", "Seconds that a rank has waited for messages."},
     [](MetricWriter& lines, const RunLog& run) { lines.add_ranks(run, &RankStats::Node::wait_s); }},
    {{"tacit_compute_seconds_total", "counter", "Seconds that a rank has spent on gradients."},
     [](MetricWriter& lines, const RunLog& run) { lines.add_ranks(run, &RankStats::Node::compute_s); }},
    {{"tacit_mixing_seconds_total", "counter",
      "Seconds that a rank has spent in the optimizer, codecs and mixing."},
     [](MetricWriter& lines, const RunLog& run) { lines.add_ranks(run, &RankStats::Node::mixing_s); }},
    {{"tacit_step_seconds", "histogram", "Duration of local steps on all ranks."}, add_steps},
};

}  // namespace

std::span<const Metric> metrics() {
  static const auto all = [] {
    std::array<Metric, std::size(families)> list;
    for (std::size_t k = 0; k < list.size(); ++k) list[k] = families[k].metric;
    return list;
  }();
  return all;
}

std::string prometheus_text(std::span<const RunLog* const> runs) {
  std::string text;
  const auto common = common_directory(runs);
  for (const Family& family : families) {
    std::string lines;
    for (const RunLog* run : runs) {
      MetricWriter writer(family.metric.name, run_label(*run, common));
      family.add(writer, *run);
      lines += writer.text();
    }
    if (lines.empty()) continue;
    text += fmt::format("# HELP {0} {1}\n# TYPE {0} {2}\n{3}", family.metric.name, family.metric.help,
                        family.metric.type, lines);
  }
  return text;
}

}  // namespace tacit
