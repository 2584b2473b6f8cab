#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <optional>

#include "base/error.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "forecast/mix_cost.h"
#include "forecast/survey_file.h"
#include "session/draft.h"
#include "session/json.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

constexpr int widest_matrix = 16;

struct BenchFlags {
  RunFlags place;  // only what says which world
  SurveySettings survey;
  std::string sizes = "4..256M";
  std::vector<std::string> mixed = {"256K", "4M", "64M"};
  std::optional<std::string> json;  // a file; standard output if that is empty
};

// "64M": in powers of 1024.
std::size_t bytes_of(const std::string& text) {
  std::size_t end = 0;
  double value = 0;
  try {
    value = std::stod(text, &end);
  } catch (const std::exception&) {
    end = std::string::npos;
  }
  const std::string unit = end == std::string::npos ? "?" : text.substr(end);
  const std::size_t power = unit.empty() ? 0 : std::string(" KMG").find(unit);
  if (unit.size() > 1 || power == std::string::npos || !(value >= 1) || value > 1e12) {
    fail("bench: a size must be a number of bytes, perhaps with K, M or G behind it, got '{}'", text);
  }
  return static_cast<std::size_t>(std::ldexp(value, 10 * static_cast<int>(power)));
}

SurveySettings survey_of(const BenchFlags& flags) {
  SurveySettings settings = flags.survey;
  const std::size_t dots = flags.sizes.find("..");
  settings.smallest = bytes_of(flags.sizes.substr(0, dots)) / sizeof(float) * sizeof(float);
  settings.largest = dots == std::string::npos ? settings.smallest : bytes_of(flags.sizes.substr(dots + 2));
  return settings;
}

// Rows speak, columns hear.
Table matrix(const Survey& survey, const std::string& title, double EdgeCost::*value, double unit) {
  const std::size_t n = survey.hosts.size();
  Table table{{title}, {}};
  for (std::size_t to = 0; to < n; ++to) table.header.push_back(fmt::format("to {}", to));
  for (std::size_t from = 0; from < n; ++from) {
    table.rows.push_back({fmt::format("from {} ({})", from, survey.hosts[from])});
    table.rows.back().resize(n + 1);
  }
  for (const EdgeCost& edge : survey.edges) {
    table.rows[static_cast<std::size_t>(edge.from)][static_cast<std::size_t>(edge.to) + 1] =
        cell(edge.*value / unit);
  }
  return table;
}

// Where a matrix would be too wide.
std::string spread(const Survey& survey, const std::string& title, double EdgeCost::*value, double unit) {
  std::vector<double> all;
  for (const EdgeCost& edge : survey.edges) all.push_back(edge.*value / unit);
  std::sort(all.begin(), all.end());
  return fmt::format("{} of {} edges: {} to {}, median {}\n", title, all.size(), cell(all.front()),
                     cell(all.back()), cell(all[all.size() / 2]));
}

void print_edges(const Survey& survey) {
  if (survey.edges.empty()) return;
  const bool small = survey.hosts.size() <= static_cast<std::size_t>(widest_matrix);
  const auto show = [&](const char* title, double EdgeCost::*value, double unit) {
    fmt::print("{}\n",
               small ? print(matrix(survey, title, value, unit)) : spread(survey, title, value, unit));
  };
  show("latency, us", &EdgeCost::latency_s, 1e-6);
  show("bandwidth, MB/s", &EdgeCost::bytes_per_s, 1e6);
}

void print_operations(const Survey& survey) {
  Table sizes{{"operation", "bytes", "time us", "algbw GB/s", "busbw GB/s"}, {}};
  Table lines{{"operation", "alpha us", "1/beta GB/s", "sizes left out"}, {}};
  for (const OperationCost& operation : survey.operations) {
    for (const SizeCost& size : operation.sizes) {
      const double speed = size.speed() / 1e9;
      sizes.rows.push_back({operation.name, std::to_string(size.bytes), cell(size.time_s * 1e6), cell(speed),
                            cell(speed * operation.bus_factor)});
    }
    const LinearCost line = operation.line();
    lines.rows.push_back(
        {operation.name, cell(line.alpha_s * 1e6), cell(1e-9 / line.beta_s_per_byte), operation.left_out});
  }
  fmt::print("{}\n{}", print(sizes), print(lines));
  for (const std::string& remark : survey.remarks) fmt::print("{}\n", remark);
}

// True if there is nothing more to say.
bool written(const BenchFlags& flags, const nlohmann::ordered_json& document) {
  if (!flags.json) return false;
  const std::string text = text_of(document, 2) + '\n';
  if (flags.json->empty()) {
    fmt::print("{}", text);
  } else {
    write_file(*flags.json, text);
  }
  return flags.json->empty();
}

void bench_net(const BenchFlags& flags) {
  const ExitOnSignal all_along;
  const SurveySettings settings = survey_of(flags);
  const std::string spelled = world_of(flags.place);
  const auto world = worlds().make(spelled);
  const Survey found = survey(*world, settings);
  if (world->first() != 0) return;
  if (written(flags, json_of(found, spelled))) return;
  fmt::print("{}{} nodes of {}\n\n", world->table(), found.hosts.size(), spelled);
  print_edges(found);
  print_operations(found);
  fmt::print("took {:.1f} s\n", found.took_s);
}

void bench_mix(const BenchFlags& flags) {
  const ExitOnSignal all_along;
  require_one_process("bench mix", "sim");
  std::vector<std::size_t> sizes;
  for (const std::string& size : flags.mixed) sizes.push_back(bytes_of(size) / sizeof(float) * sizeof(float));
  const MixStudy study = study_mixes(sizes);
  if (written(flags, json_of(study))) return;
  Table table{{"what", "bytes", "time us", "GB/s", "of the memory's"}, {}};
  for (const MixCost& cost : study.costs) {
    table.rows.push_back({cost.name, std::to_string(cost.bytes), cell(cost.time_s * 1e6),
                          cell(cost.traffic / cost.time_s / 1e9), percent(cost.share)});
  }
  fmt::print("{}\nthe memory: {} GB/s, read and written\n", print(table), cell(study.bytes_per_s / 1e9));
}

void add_output(CLI::App& app, BenchFlags& flags) {
  app.add_option("--json", flags.json, "file for all of it; without one it goes to standard output")
      ->expected(0, 1)
      ->type_name("[FILE]");
}

void add_net(CLI::App& net, BenchFlags& flags) {
  net.add_option("--world", flags.place.world,
                 "where the nodes live; default: what the launcher calls for, else sim(nodes=16)");
  net.add_option("-n,--nodes", flags.place.nodes, "in place of the world's number of nodes");
  net.add_option("--rank", flags.place.rank, "of this process, where no launcher says it")->check(AtLeast(0));
  net.add_option("--master", flags.place.master, "host[:port] of rank 0, where no launcher says it");
  net.add_option("--sizes", flags.sizes, "bytes of a vector, from..to in steps of four")
      ->capture_default_str();
  net.add_option("--topology", flags.survey.topologies, "whose rounds to measure; default: all that fit");
  net.add_option("--iterations", flags.survey.iterations, "measurements of a size, at most")
      ->capture_default_str()
      ->check(AtLeast(1));
  net.add_option("--seconds", flags.survey.seconds, "for a size, about; larger ones are left out")
      ->capture_default_str()
      ->check(AboveZero());
  add_output(net, flags);
}

}  // namespace

Command bench_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("bench", "what the network and the memory of this job can do");
  auto flags = std::make_shared<BenchFlags>();
  CLI::App* net = app->add_subcommand("net", "latency, bandwidth, averages and rounds of gossip");
  add_net(*net, *flags);
  CLI::App* mix = app->add_subcommand("mix", "mixing vectors against the memory's bandwidth");
  mix->add_option("--size", flags->mixed, "bytes of a vector")->capture_default_str();
  add_output(*mix, *flags);
  return {app, [flags, net, mix] {
            if (!net->parsed() && !mix->parsed()) fail("bench: say what: net or mix; see tacit bench --help");
            refuse_extras(net->parsed() ? *net : *mix);
            if (net->parsed()) bench_net(*flags);
            if (mix->parsed()) bench_mix(*flags);
          }};
}

}  // namespace tacit::cli
