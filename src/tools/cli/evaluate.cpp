// `tacit evaluate` and `tacit export`.
#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>
#include <string>

#include "base/error.h"
#include "cli/command.h"
#include "runner/table.h"
#include "session/checkpoint.h"
#include "session/json.h"
#include "session/state_file.h"
#include "tasks/task.h"

namespace tacit::cli {
namespace {

struct TrainedModel {
  std::filesystem::path model;  // safetensors
  std::string task;             // spec string; empty if only a model file was given
  long nodes = 1, seed = 0;
};

namespace fs = std::filesystem;

// Reads the task, node count and seed from the first record of run.jsonl.
void read_run_header(const fs::path& directory, TrainedModel& trained) {
  const fs::path complete = directory / "run.jsonl", partial = directory / "run.jsonl.partial";
  const fs::path path = fs::exists(complete) ? complete : partial;
  std::ifstream file(path);
  std::string line;
  std::getline(file, line);
  const auto info = nlohmann::ordered_json::parse(line, nullptr, false);
  if (!info.is_object()) return;
  check_run_format(info, path.string());
  if (!info.contains("task")) return;
  trained.task = info.value("task", "");
  trained.nodes = info.value("nodes", 1L);
  trained.seed = info.value("seed", 0L);
}

// Locates the model in a run directory (finished or not), a checkpoint directory or a file. Throws Error if
// there is none.
TrainedModel find_trained_model(const fs::path& path) {
  TrainedModel trained;
  trained.model = path;
  if (fs::is_directory(path)) {
    const bool checkpoint = fs::exists(path / "committed");
    read_run_header(checkpoint ? path.parent_path().parent_path() : path, trained);
    // A resumed run may still contain the final model from before it was resumed.
    trained.model =
        fs::exists(path / "run.jsonl") ? path / "model.safetensors" : find_checkpoint(path).model_path();
  }
  if (!fs::is_regular_file(trained.model)) {
    fail("no model found in {}; pass a run directory written by tacit run, or a safetensors file",
         path.string());
  }
  return trained;
}

struct EvaluateFlags {
  std::string path, task;
  bool json = false, replicas = false;
};

// Evaluation results for one model.
struct Evaluation {
  std::string name;
  double loss, accuracy, perplexity;
};

class Evaluator {
 public:
  explicit Evaluator(const TrainedModel& trained)
      : task_(tasks().make(trained.task)),
        sharded_task_(
            task_->shard(static_cast<int>(trained.nodes), Key(static_cast<std::uint64_t>(trained.seed)))),
        x_(layout_.size()),
        buffers_(buffer_layout_.initial_values()),
        scratch_(task_->scratch_bytes()) {}

  Evaluation evaluate_model(const std::filesystem::path& file) {
    read_model(file, {layout_, buffer_layout_}, x_, buffers_);
    return evaluate("average");
  }
  Evaluation evaluate_replica(const Checkpoint& checkpoint, int rank) {
    read_replica(checkpoint, rank, x_, buffers_);
    return evaluate(fmt::format("node {}", rank));
  }

 private:
  Evaluation evaluate(const std::string& name) {
    const Score score = sharded_task_->evaluate(x_, 0, 1, {scratch_, buffers_});
    const double loss = score.loss / score.count;
    return {name, loss, task_->has_accuracy() ? score.correct / score.count : unknown,
            task_->has_perplexity() ? std::exp(loss) : unknown};
  }

  const std::unique_ptr<Task> task_;
  const std::unique_ptr<ShardedTask> sharded_task_;
  const Layout layout_ = task_->layout();
  const ModelBuffers buffer_layout_ = task_->buffers();
  std::vector<float> x_, buffers_;
  std::vector<std::byte> scratch_;
};

std::vector<Evaluation> evaluate_all(const EvaluateFlags& flags, const TrainedModel& trained) {
  Evaluator evaluator(trained);
  std::vector<Evaluation> evaluations;
  if (!flags.replicas) return {evaluator.evaluate_model(trained.model)};
  const Checkpoint checkpoint = find_checkpoint(flags.path);
  evaluations.push_back(evaluator.evaluate_model(checkpoint.model_path()));
  for (int rank = 0; rank < checkpoint.nodes; ++rank)
    evaluations.push_back(evaluator.evaluate_replica(checkpoint, rank));
  return evaluations;
}

nlohmann::ordered_json json_of(const Evaluation& evaluation) {
  nlohmann::ordered_json document;
  set_if_finite(document, "loss", evaluation.loss);
  set_if_finite(document, "accuracy", evaluation.accuracy);
  set_if_finite(document, "perplexity", evaluation.perplexity);
  return document;
}

void print_json(const std::string& task, const std::vector<Evaluation>& evaluations) {
  nlohmann::ordered_json document = {{"task", task}};
  document.update(json_of(evaluations.front()));
  for (std::size_t k = 1; k < evaluations.size(); ++k) document["nodes"].push_back(json_of(evaluations[k]));
  fmt::print("{}\n", dump_json(document, 2));
}

void execute(const EvaluateFlags& flags) {
  TrainedModel trained = find_trained_model(flags.path);
  if (!flags.task.empty()) trained.task = flags.task;
  if (trained.task.empty()) fail("evaluate: cannot determine the task of {}; pass --task", flags.path);
  const std::vector<Evaluation> evaluations = evaluate_all(flags, trained);
  if (flags.json) return print_json(trained.task, evaluations);
  Table table{{"model", "loss", "accuracy", "perplexity"}, {}};
  for (const Evaluation& evaluation : evaluations) {
    table.rows.push_back({evaluation.name, format_cell(evaluation.loss), format_cell(evaluation.accuracy),
                          format_cell(evaluation.perplexity)});
  }
  fmt::print("{}\n\n{}", trained.task, print(table));
}

}  // namespace

Command evaluate_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("evaluate", "Evaluate the averaged model of a run");
  auto flags = std::make_shared<EvaluateFlags>();
  app->add_option("run", flags->path,
                  "Run directory (finished or not), checkpoint directory or safetensors file")
      ->required();
  app->add_option("--task", flags->task,
                  "Task to evaluate on (default: the run's task; required for a file)");
  app->add_flag("--replicas", flags->replicas,
                "Also evaluate each node's replica from the latest checkpoint");
  app->add_flag("--json", flags->json, "Print the result as JSON");
  return {app, [flags] { execute(*flags); }};
}

namespace {

struct ExportFlags {
  std::string from, to;
  bool force = false;
};

void execute(const ExportFlags& flags) {
  const TrainedModel trained = find_trained_model(flags.from);
  if (!flags.force && std::filesystem::exists(flags.to))
    fail("{} already exists; use --force to overwrite it", flags.to);
  std::error_code error;
  std::filesystem::copy_file(trained.model, flags.to, std::filesystem::copy_options::overwrite_existing,
                             error);
  if (error) fail("cannot write {}: {}", flags.to, error.message());
  fmt::print("wrote {} (averaged model of {})\n", flags.to, flags.from);
}

}  // namespace

Command export_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("export", "Export the averaged model of a run as safetensors");
  auto flags = std::make_shared<ExportFlags>();
  app->add_option("run", flags->from, "Run directory (finished or not) or checkpoint directory")->required();
  app->add_option("file", flags->to, "Output file")->required();
  app->add_flag("--force", flags->force, "Overwrite an existing file");
  return {app, [flags] { execute(*flags); }};
}

}  // namespace tacit::cli
