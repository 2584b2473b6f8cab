// What a run has left: how good its model is, and the model as a file.
#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>
#include <string>

#include "base/error.h"
#include "cli/command.h"
#include "session/checkpoint.h"
#include "session/json.h"
#include "session/state_file.h"
#include "runner/table.h"
#include "task/task.h"

namespace tacit::cli {
namespace {

struct Trained {
  std::filesystem::path model;  // safetensors
  std::string task;             // as spelled; empty where only a model was given
  long nodes = 1, seed = 0;
};

namespace fs = std::filesystem;

// The first line of the run's file says what it is.
void read_run(const fs::path& folder, Trained& trained) {
  const fs::path whole = folder / "run.jsonl", partial = folder / "run.jsonl.partial";
  std::ifstream file(fs::exists(whole) ? whole : partial);
  std::string line;
  std::getline(file, line);
  const auto info = nlohmann::json::parse(line, nullptr, false);
  if (!info.is_object() || !info.contains("task")) return;
  trained.task = info.value("task", "");
  trained.nodes = info.value("nodes", 1L);
  trained.seed = info.value("seed", 0L);
}

// `path` is the folder of a run, ended or not, or of one of its checkpoints, or a file. Throws Error where
// there is no model.
Trained find_trained(const fs::path& path) {
  Trained trained;
  trained.model = path;
  if (fs::is_directory(path)) {
    const bool checkpoint = fs::exists(path / "sealed");
    read_run(checkpoint ? path.parent_path().parent_path() : path, trained);
    // A run that goes on may still have the model of its first end.
    trained.model =
        fs::exists(path / "run.jsonl") ? path / "model.safetensors" : find_checkpoint(path).model();
  }
  if (!fs::is_regular_file(trained.model)) {
    fail("{} holds no model; give the folder of a run (tacit run writes one) or a file of safetensors",
         path.string());
  }
  return trained;
}

struct EvaluateFlags {
  std::string path, task;
  bool json = false, replicas = false;
};

// A model and what was found of it.
struct Judged {
  std::string name;
  double loss, accuracy, perplexity;
};

class Judge {
 public:
  explicit Judge(const Trained& trained)
      : task_(tasks().make(trained.task)),
        work_(task_->on(static_cast<int>(trained.nodes), Key(static_cast<std::uint64_t>(trained.seed)))),
        x_(layout_.size()),
        carried_(carries_.begun()),
        scratch_(task_->scratch()) {}

  Judged model(const std::filesystem::path& file) {
    read_model(file, {layout_, carries_}, x_, carried_);
    return judged("average");
  }
  Judged node(const Checkpoint& checkpoint, int rank) {
    read_replica(checkpoint, rank, x_, carried_);
    return judged(fmt::format("node {}", rank));
  }

 private:
  Judged judged(const std::string& name) {
    const Score score = work_->score(x_, 0, 1, {scratch_, carried_});
    const double loss = score.loss / score.count;
    return {name, loss, task_->has_accuracy() ? score.correct / score.count : unknown,
            task_->reads_text() ? std::exp(loss) : unknown};
  }

  const std::unique_ptr<Task> task_;
  const std::unique_ptr<Work> work_;
  const Layout layout_ = task_->layout();
  const Carried carries_ = task_->carried();
  std::vector<float> x_, carried_;
  std::vector<std::byte> scratch_;
};

std::vector<Judged> judge(const EvaluateFlags& flags, const Trained& trained) {
  Judge judge(trained);
  std::vector<Judged> all;
  if (!flags.replicas) return {judge.model(trained.model)};
  const Checkpoint checkpoint = find_checkpoint(flags.path);
  all.push_back(judge.model(checkpoint.model()));
  for (int rank = 0; rank < checkpoint.nodes; ++rank) all.push_back(judge.node(checkpoint, rank));
  return all;
}

nlohmann::ordered_json json_of(const Judged& one) {
  nlohmann::ordered_json document;
  put(document, "loss", one.loss);
  put(document, "accuracy", one.accuracy);
  put(document, "perplexity", one.perplexity);
  return document;
}

void print_json(const std::string& task, const std::vector<Judged>& all) {
  nlohmann::ordered_json document = {{"task", task}};
  document.update(json_of(all.front()));
  for (std::size_t k = 1; k < all.size(); ++k) document["nodes"].push_back(json_of(all[k]));
  fmt::print("{}\n", text_of(document, 2));
}

void work(const EvaluateFlags& flags) {
  Trained trained = find_trained(flags.path);
  if (!flags.task.empty()) trained.task = flags.task;
  if (trained.task.empty()) fail("evaluate: what {} has learnt is not known; give --task", flags.path);
  const std::vector<Judged> all = judge(flags, trained);
  if (flags.json) return print_json(trained.task, all);
  Table table{{"model", "loss", "accuracy", "perplexity"}, {}};
  for (const Judged& one : all) {
    table.rows.push_back({one.name, cell(one.loss), cell(one.accuracy), cell(one.perplexity)});
  }
  fmt::print("{}\n\n{}", trained.task, print(table));
}

}  // namespace

Command evaluate_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("evaluate", "how good the average model of a run is");
  auto flags = std::make_shared<EvaluateFlags>();
  app->add_option("run", flags->path,
                  "folder of a run, ended or not, or of a checkpoint, or a file of safetensors")
      ->required();
  app->add_option("--task", flags->task, "on another task than it has learnt; for a file its own");
  app->add_flag("--replicas", flags->replicas, "also each node's own model, from the newest checkpoint");
  app->add_flag("--json", flags->json, "one JSON document on standard output");
  return {app, [flags] { work(*flags); }};
}

namespace {

struct ExportFlags {
  std::string from, to;
  bool force = false;
};

void work(const ExportFlags& flags) {
  const Trained trained = find_trained(flags.from);
  if (!flags.force && std::filesystem::exists(flags.to))
    fail("{} is there already; --force writes over it", flags.to);
  std::error_code error;
  std::filesystem::copy_file(trained.model, flags.to, std::filesystem::copy_options::overwrite_existing,
                             error);
  if (error) fail("{} cannot be written: {}", flags.to, error.message());
  fmt::print("{} holds the average model of {}\n", flags.to, flags.from);
}

}  // namespace

Command export_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("export", "the average model of a run, as safetensors");
  auto flags = std::make_shared<ExportFlags>();
  app->add_option("run", flags->from, "folder of a run, ended or not, or of a checkpoint")->required();
  app->add_option("file", flags->to, "where to write it")->required();
  app->add_flag("--force", flags->force, "write over the file");
  return {app, [flags] { work(*flags); }};
}

}  // namespace tacit::cli
