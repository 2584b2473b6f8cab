#include "report/prometheus.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>

namespace tacit {
namespace {

constexpr std::array<std::string_view, talks> talk_names = {"gradients", "gossip", "averages"};

// Escapes a label value.
std::string label(std::string_view text) {
  std::string out;
  for (const char c : text) {
    if (c == '\\' || c == '"') out += '\\';
    out += c == '\n' ? "\\n" : std::string(1, c);
  }
  return out;
}

// Returns the deepest directory that contains all runs.
std::filesystem::path common_folder(std::span<const Record* const> runs) {
  std::filesystem::path common;
  for (const Record* run : runs) {
    const auto above =
        std::filesystem::absolute(run->folder / "").lexically_normal().parent_path().parent_path();
    if (common.empty()) common = above;
    while (std::mismatch(common.begin(), common.end(), above.begin(), above.end()).first != common.end()) {
      common = common.parent_path();
    }
  }
  return common;
}

std::string name_of(const Record& run, const std::filesystem::path& common) {
  return std::filesystem::absolute(run.folder / "")
      .lexically_normal()
      .parent_path()
      .lexically_relative(common)
      .string();
}

// The samples of one metric for one run.
class Lines {
 public:
  Lines(std::string_view metric, const std::string& run)
      : metric_(metric), run_(fmt::format("run=\"{}\"", label(run))) {}

  void add(double value, const std::string& labels = "", std::string_view part = "") {
    if (std::isnan(value)) return;
    text_ +=
        fmt::format("{}{}{{{}{}{}}} {}\n", metric_, part, run_, labels.empty() ? "" : ",", labels, value);
  }
  void add_ranks(const Record& run, double Spent::Node::*seconds) {
    for (std::size_t rank = 0; rank < run.spent.nodes.size(); ++rank) {
      add(run.spent.nodes[rank].*seconds, fmt::format("rank=\"{}\"", rank));
    }
  }
  [[nodiscard]] const std::string& text() const { return text_; }

 private:
  std::string_view metric_;
  std::string run_, text_;
};

void add_bytes(Lines& lines, const Record& run) {
  for (std::size_t rank = 0; rank < run.spent.nodes.size(); ++rank) {
    for (std::size_t talk = 0; talk < talks; ++talk) {
      lines.add(run.spent.nodes[rank].bytes[talk],
                fmt::format("rank=\"{}\",op=\"{}\"", rank, talk_names[talk]));
    }
  }
}

void add_steps(Lines& lines, const Record& run) {
  double count = 0;
  for (std::size_t k = 0; k < run.spent.steps.size(); ++k) {
    count += run.spent.steps[k];
    const bool last = k == step_bounds.size();
    lines.add(count, last ? "le=\"+Inf\"" : fmt::format("le=\"{}\"", step_bounds[k]), "_bucket");
  }
  lines.add(run.spent.steps_s, "", "_sum");
  lines.add(count, "", "_count");
}

struct Family {
  Metric metric;
  void (*add)(Lines&, const Record&);
};

constexpr Family families[] = {
    {{"tacit_steps_total", "counter", "Local steps taken."},
     [](Lines& lines, const Record& run) { lines.add(run.last("step")); }},
    {{"tacit_loss", "gauge", "Loss of the averaged model on the evaluation set."},
     [](Lines& lines, const Record& run) { lines.add(run.last("val/loss")); }},
    {{"tacit_train_loss", "gauge", "Mean loss of the latest batches."},
     [](Lines& lines, const Record& run) { lines.add(run.last("train/loss")); }},
    {{"tacit_accuracy", "gauge", "Accuracy of the averaged model."},
     [](Lines& lines, const Record& run) { lines.add(run.last("val/accuracy")); }},
    {{"tacit_consensus_distance", "gauge", "Mean squared distance of nodes from their average."},
     [](Lines& lines, const Record& run) { lines.add(run.last("comm/consensus_distance")); }},
    {{"tacit_sync_period", "gauge", "Steps between global averages; 0 if none are scheduled."},
     [](Lines& lines, const Record& run) { lines.add(run.last("comm/period")); }},
    {{"tacit_samples_per_second", "gauge", "Training samples per second, summed over nodes."},
     [](Lines& lines, const Record& run) { lines.add(run.last("perf/samples_per_sec")); }},
    {{"tacit_members", "gauge", "Number of participating nodes."},
     [](Lines& lines, const Record& run) {
       lines.add(static_cast<double>(run.members > 0 ? run.members : run.nodes));
     }},
    {{"tacit_membership_generation", "gauge", "Starts at 1 and increases with each membership change."},
     [](Lines& lines, const Record& run) { lines.add(static_cast<double>(run.generation)); }},
    {{"tacit_comm_bytes_total", "counter", "Bytes sent by a rank, by operation."}, add_bytes},
    {{"tacit_comm_seconds_total", "counter", "Seconds that a rank has waited for messages."},
     [](Lines& lines, const Record& run) { lines.add_ranks(run, &Spent::Node::waited_s); }},
    {{"tacit_compute_seconds_total", "counter", "Seconds that a rank has spent on gradients."},
     [](Lines& lines, const Record& run) { lines.add_ranks(run, &Spent::Node::computed_s); }},
    {{"tacit_mixing_seconds_total", "counter", "Seconds that a rank has spent in the optimizer, codecs and mixing."},
     [](Lines& lines, const Record& run) { lines.add_ranks(run, &Spent::Node::mixed_s); }},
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

std::string prometheus_text(std::span<const Record* const> runs) {
  std::string text;
  const auto common = common_folder(runs);
  for (const Family& family : families) {
    std::string lines;
    for (const Record* run : runs) {
      Lines one(family.metric.name, name_of(*run, common));
      family.add(one, *run);
      lines += one.text();
    }
    if (lines.empty()) continue;
    text += fmt::format("# HELP {0} {1}\n# TYPE {0} {2}\n{3}", family.metric.name, family.metric.help,
                        family.metric.type, lines);
  }
  return text;
}

}  // namespace tacit
