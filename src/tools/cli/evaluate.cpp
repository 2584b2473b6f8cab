// `tacit evaluate` and `tacit export`.
#include <fmt/core.h>

#include <cmath>
#include <filesystem>
#include <fstream>
#include <string>

#include "base/error.h"
#include "cli/command.h"
#include "cli/output.h"
#include "files/json.h"
#include "files/state_file.h"
#include "runner/model_reader.h"
#include "tasks/task.h"

namespace tacit::cli {
namespace {

namespace fs = std::filesystem;

struct TrainedModel {
  fs::path model;    // safetensors
  std::string task;  // spec string; empty if only a model file was given
  long nodes = 1, seed = 0;
};

// Reads the task, node count and seed from the first record of run.jsonl.
void read_run_header(const fs::path& directory, TrainedModel& trained) {
  const fs::path complete = directory / "run.jsonl", partial = directory / "run.jsonl.partial";
  const fs::path path = fs::exists(complete) ? complete : partial;
  std::ifstream file(path);
  std::string line;
  std::getline(file, line);
  const auto info = Json::parse(line, nullptr, false);
  if (!info.is_object()) return;
  check_run_format(info, path.string());
  if (!info.contains("task")) return;
  trained.task = info.value("task", "");
  trained.nodes = info.value("nodes", 1L);
  trained.seed = info.value("seed", 0L);
}

// Locates the model in a run directory (finished or not), a checkpoint directory or a file. Throws
// RuntimeError if there is none.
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

void execute(const EvaluateFlags& flags) {
  const TrainedModel trained = find_trained_model(flags.path);
  const std::string spec = flags.task.empty() ? trained.task : flags.task;
  if (spec.empty()) fail("evaluate: cannot determine the task of {}; pass --task", flags.path);
  const auto task = tasks().make(spec);
  const auto shards =
      task->shard(static_cast<int>(trained.nodes), Key(static_cast<std::uint64_t>(trained.seed)));
  const Layout layout = task->layout();
  const ModelBuffers buffer_layout = task->buffers();
  std::vector<float> parameters(layout.size()), buffers = buffer_layout.initial_values();
  std::vector<std::byte> scratch(task->scratch_bytes());

  Table table{{"model", "loss", "accuracy", "perplexity"}, {}};
  // Evaluates the model that was read last, and adds the results to the table and to `json`.
  const auto evaluate = [&](const std::string& name, Json& json) {
    const Score score = shards->evaluate(parameters, 0, 1, {scratch, buffers});
    const double loss = score.loss / score.count;
    const double accuracy = task->has_accuracy() ? score.correct / score.count : unknown;
    const double perplexity = task->has_perplexity() ? std::exp(loss) : unknown;
    table.rows.push_back({name, format_cell(loss), format_cell(accuracy), format_cell(perplexity)});
    set_if_finite(json, "loss", loss);
    set_if_finite(json, "accuracy", accuracy);
    set_if_finite(json, "perplexity", perplexity);
  };
  Json document = {{"task", spec}};
  const auto checkpoint = flags.replicas ? std::optional(find_checkpoint(flags.path)) : std::nullopt;
  read_model(checkpoint ? checkpoint->model_path() : trained.model, {layout, buffer_layout}, parameters,
             buffers);
  evaluate("average", document);
  for (int rank = 0; checkpoint && rank < checkpoint->nodes; ++rank) {
    read_replica(*checkpoint, rank, parameters, buffers);
    evaluate(fmt::format("node {}", rank), document["nodes"].emplace_back());
  }
  if (flags.json) return print_json(document);
  fmt::print("{}\n\n{}", spec, print(table));
}

struct ExportFlags {
  std::string from, to;
  bool force = false;
};

void execute(const ExportFlags& flags) {
  const TrainedModel trained = find_trained_model(flags.from);
  if (!flags.force && fs::exists(flags.to)) fail("{} already exists; use --force to overwrite it", flags.to);
  std::error_code error;
  fs::copy_file(trained.model, flags.to, fs::copy_options::overwrite_existing, error);
  if (error) fail("cannot write {}: {}", flags.to, error.message());
  fmt::print("wrote {} (averaged model of {})\n", flags.to, flags.from);
}

}  // namespace

void add_evaluate_command(CLI::App& program) {
  auto [app, flags] =
      add_command<EvaluateFlags>(program, "evaluate", "Evaluate the averaged model of a run", execute);
  app.add_option("run", flags.path,
                 "Run directory (finished or not), checkpoint directory or safetensors file")
      ->required();
  app.add_option("--task", flags.task, "Task to evaluate on (default: the run's task; required for a file)");
  app.add_flag("--replicas", flags.replicas, "Also evaluate each node's replica from the latest checkpoint");
  app.add_flag("--json", flags.json, "Print the result as JSON");
}

void add_export_command(CLI::App& program) {
  auto [app, flags] = add_command<ExportFlags>(program, "export",
                                               "Export the averaged model of a run as safetensors", execute);
  app.add_option("run", flags.from, "Run directory (finished or not) or checkpoint directory")->required();
  app.add_option("file", flags.to, "Output file")->required();
  app.add_flag("--force", flags.force, "Overwrite an existing file");
}

}  // namespace tacit::cli
