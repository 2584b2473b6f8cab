#include "runner/checkpoint.h"

#include <algorithm>
#include <charconv>
#include <cmath>
#include <fstream>
#include <functional>
#include <iterator>
#include <span>
#include <sstream>
#include <vector>

#include "base/error.h"
#include "method/method.h"
#include "runner/write_file.h"

namespace tacit {
namespace {

namespace fs = std::filesystem;

constexpr const char* commit_marker = "committed";
constexpr const char* prepared_marker = "prepared";
constexpr std::string_view prefix = "step-";

// Ignores errors, because another process may have removed the path already.
void remove_quietly(const fs::path& path) {
  std::error_code ignored;
  fs::remove(path, ignored);
}

// Returns whether a durable AtomicFile has this temporary name.
bool is_partial(const fs::path& path) {
  constexpr std::string_view example = ".partial-0123abcd";
  const std::string extension = path.extension();
  return extension.starts_with(".partial-") && extension.size() == example.size();
}

// Removes the temporary files left by a killed process.
void remove_temporary_files(const fs::path& directory) {
  std::error_code ignored;
  for (const fs::path& path : fs::recursive_directory_iterator(directory, ignored)) {
    if (is_partial(path)) remove_quietly(path);
  }
}

// Returns the files of a checkpoint that only tacit writes, including partial ones. Other programs also write
// `step-N/model.safetensors`, so that file is tacit's only beside these.
std::vector<fs::path> list_own_files(const fs::path& directory) {
  std::vector<fs::path> files;
  std::error_code ignored;
  for (const fs::path& path : fs::directory_iterator(directory, ignored)) {
    const fs::path name = is_partial(path) ? path.stem() : path.filename();
    if (name == commit_marker || name == prepared_marker || name == "recipe.toml" ||
        name.extension() == ".tacit")
      files.push_back(path);
  }
  return files;
}

// Leaves the user's files, and their directory.
void remove_checkpoint(const fs::path& directory) {
  const std::vector<fs::path> files = list_own_files(directory);
  remove_quietly(directory / commit_marker);  // first, so that a half-deleted checkpoint is never loaded
  if (!files.empty()) remove_quietly(Checkpoint{directory}.model_path());
  for (const fs::path& file : files) remove_quietly(file);
  remove_temporary_files(directory);
  remove_quietly(directory);
}

std::optional<Checkpoint> read_commit_marker(const fs::path& directory) {
  std::ifstream file(directory / commit_marker);
  std::string name;
  Checkpoint found{directory, 0, 0};
  if (!(file >> name >> found.nodes >> name >> found.step)) return std::nullopt;
  for (double value = 0; file >> name >> value;) {
    if (name == "step_ms") found.step_ms = value;
    if (name == "ranks_renumbered") found.ranks_renumbered = value != 0;
  }
  return found;
}

// Returns the committed checkpoints in `parent`, newest first.
std::vector<Checkpoint> list_committed(const fs::path& parent) {
  std::vector<Checkpoint> found;
  std::error_code ignored;
  for (const auto& entry : fs::directory_iterator(parent, ignored)) {
    if (const auto candidate = read_commit_marker(entry.path())) found.push_back(*candidate);
  }
  std::sort(found.begin(), found.end(), [](const auto& a, const auto& b) { return a.step > b.step; });
  return found;
}

// Like list_committed for the run at `path`, which may also be a single checkpoint.
std::vector<Checkpoint> committed_checkpoints(const fs::path& path) {
  if (const auto here = read_commit_marker(path)) return {*here};
  return list_committed(path / "checkpoints");
}

// Removes the selected checkpoints, whether committed or not.
void remove_checkpoints_if(const fs::path& parent, const std::function<bool(long step)>& should_remove) {
  std::error_code ignored;
  for (const auto& entry : fs::directory_iterator(parent, ignored)) {
    const std::string name = entry.path().filename();
    if (!name.starts_with(prefix)) continue;
    long step = 0;
    std::from_chars(name.data() + prefix.size(), name.data() + name.size(), step);
    if (entry.is_directory() && should_remove(step)) remove_checkpoint(entry.path());
  }
}

// Sums `values` over all ranks, in place.
class SumProgram final : public NodeProgram {
 public:
  SumProgram(Engine& engine, std::span<double> values) : engine_(engine), values_(values) {}

  bool advance() override {
    if (!request_.is_open()) {
      request_ = engine_.all_reduce({Channel::user, 0, {}, values_, {0, 1, engine_.size()}});
      return true;
    }
    request_.finish();
    return false;
  }

 private:
  Engine& engine_;
  const std::span<double> values_;
  Request request_;
};

// A rank reports its newest checkpoint as 1 + step, or as one of these values.
constexpr double none = 0, only_others = -1;

std::string describe_newest(double newest) {
  if (newest == only_others) return "only checkpoints of other ranks";
  return newest == none ? "no checkpoint" : fmt::format("a checkpoint of step {}", newest - 1);
}

// Creates `path` and its parents. Returns false if it exists already.
bool ensure_directory(const fs::path& path) {
  std::error_code error;
  const bool created = fs::create_directories(path, error);
  if (error)
    fail<ErrorKind::io>("cannot create {}: {}; choose another directory with --out", path.string(),
                        error.message());
  return created;
}

}  // namespace

bool Checkpoint::belongs_to(const fs::path& run) const {
  std::error_code ignored;
  return fs::equivalent(directory.parent_path().parent_path(), run, ignored);
}

fs::path Checkpoint::state_path(int rank) const {
  return directory / fmt::format("node-{}.tacit", rank);
}

std::optional<int> Checkpoint::substitute_rank(int rank) const {
  for (int k = 0; k < nodes; ++k) {
    const int other = (rank + k) % nodes;
    if (fs::exists(state_path(other))) return other;
  }
  return std::nullopt;
}

Checkpoint checkpoint_at(const fs::path& run, long step, int nodes) {
  return {run / "checkpoints" / fmt::format("{}{}", prefix, step), step, nodes};
}

void begin_checkpoint(const Checkpoint& checkpoint) {
  std::error_code error;
  fs::create_directories(checkpoint.directory, error);
  if (error)
    throw WriteError(fmt::format("cannot create {}: {}", checkpoint.directory.string(), error.message()));
  if (fs::exists(checkpoint.model_path()) && list_own_files(checkpoint.directory).empty())
    throw WriteError(fmt::format("another program has written {}", checkpoint.model_path().string()));
  remove_quietly(checkpoint.directory / commit_marker);
}

void prepare_checkpoint(const Checkpoint& checkpoint) {
  std::string text = fmt::format("nodes {}\nstep {}\n", checkpoint.nodes, checkpoint.step);
  if (!std::isnan(checkpoint.step_ms)) text += fmt::format("step_ms {}\n", checkpoint.step_ms);
  if (checkpoint.ranks_renumbered) text += "ranks_renumbered 1\n";
  write_file(checkpoint.directory / prepared_marker, text, AtomicFile::Mode::durable);
}

void commit_checkpoint(const Checkpoint& checkpoint, int keep) {
  const fs::path parent = checkpoint.directory.parent_path();
  const std::error_code error =
      rename_durably(checkpoint.directory / prepared_marker, checkpoint.directory / commit_marker);
  // On a shared disk, another host may have committed first.
  if (error && !read_commit_marker(checkpoint.directory))
    throw WriteError(
        fmt::format("cannot commit checkpoint {}: {}", checkpoint.directory.string(), error.message()));
  try {
    write_file(parent / "latest", checkpoint.directory.filename().string() + "\n", AtomicFile::Mode::durable);
  } catch (const WriteError&) {
    remove_quietly(parent / "latest");  // informational only
  }
  const std::vector<Checkpoint> all = list_committed(parent);
  const auto kept = static_cast<std::size_t>(keep);
  if (all.size() <= kept) return;
  // Spare newer directories: they may still be being written.
  remove_checkpoints_if(parent, [oldest = all[kept - 1].step](long step) { return step < oldest; });
}

void abort_checkpoint(const Checkpoint& checkpoint) {
  remove_checkpoint(checkpoint.directory);
}

void remove_later_checkpoints(const Checkpoint& checkpoint) {
  remove_checkpoints_if(checkpoint.directory.parent_path(),
                        [&](long step) { return step > checkpoint.step; });
}

std::optional<Checkpoint> newest_checkpoint(const fs::path& path) {
  const std::vector<Checkpoint> all = committed_checkpoints(path);
  if (all.empty()) return std::nullopt;
  return all.front();
}

Checkpoint find_checkpoint(const fs::path& path) {
  if (const auto newest = newest_checkpoint(path)) return *newest;
  fail<ErrorKind::io>(
      "{} contains no complete checkpoint; pass --resume the output directory of a run that saved one",
      path.string());
}

std::optional<Recipe> saved_recipe_if_different(const Checkpoint& checkpoint, const Recipe& current) {
  if (!fs::exists(checkpoint.recipe_path())) return std::nullopt;  // older format, which load_state reports
  Recipe saved = load_recipe(checkpoint.recipe_path().string());
  if (differing_keys(saved, current).empty()) return std::nullopt;
  return saved;
}

void read_replica(const Checkpoint& checkpoint, int rank, Vec x, Vec buffers) {
  double mass = 1;
  load_state(checkpoint, rank, [&](Archive& archive) {
    archive.buffer("parameters", x);
    archive.scalar("push_sum_mass", mass);
    if (!buffers.empty()) archive.buffer("model_buffers", buffers);
  });
  for (float& value : x) value = static_cast<float>(value / mass);
}

void load_state(const Checkpoint& checkpoint, int rank, const StateVisitor& state) {
  try {
    read_state(checkpoint.state_path(rank), state);
  } catch (const RuntimeError& error) {
    for (const Checkpoint& other : list_committed(checkpoint.directory.parent_path())) {
      if (other.step >= checkpoint.step) continue;
      fail<ErrorKind::io>("{}; the checkpoint before it is {}", error.what(), other.directory.string());
    }
    throw;
  }
}

std::optional<Checkpoint> common_checkpoint(Backend& backend, const fs::path& path) {
  if (backend.simulated()) return newest_checkpoint(path);
  backend.rendezvous({{"resume", "from a checkpoint"}});
  std::vector<Checkpoint> local = committed_checkpoints(path);
  double local_newest = local.empty() ? none : only_others;
  std::erase_if(local, [&](const Checkpoint& candidate) {
    return candidate.matches_job(backend.nodes()) && !fs::exists(candidate.state_path(backend.first_rank()));
  });
  if (!local.empty()) local_newest = 1 + static_cast<double>(local.front().step);

  // The candidates are the steps of rank 0's checkpoints.
  std::string text;
  for (const Checkpoint& candidate : local) text += fmt::format("{} ", candidate.step);
  std::istringstream shared(backend.broadcast(text));
  const std::vector<long> steps(std::istream_iterator<long>(shared), {});
  const auto with_step = [&](long step) { return std::ranges::find(local, step, &Checkpoint::step); };

  // Sum over all ranks: one availability flag per candidate step, then each rank's newest checkpoint.
  std::vector<std::vector<double>> sums(static_cast<std::size_t>(backend.nodes()));  // set for local ranks
  backend.run([&](Engine& engine) {
    const auto rank = static_cast<std::size_t>(engine.rank());
    std::vector<double>& own = sums[rank] = std::vector<double>(steps.size() + sums.size());
    for (std::size_t k = 0; k < steps.size(); ++k) own[k] = with_step(steps[k]) == local.end() ? 0 : 1;
    own[steps.size() + rank] = local_newest;
    return std::make_unique<SumProgram>(engine, own);
  });
  const std::span<const double> totals = sums[static_cast<std::size_t>(backend.first_rank())];
  for (std::size_t k = 0; k < steps.size(); ++k) {
    if (totals[k] == backend.nodes()) return *with_step(steps[k]);
  }

  const auto newest = totals.subspan(steps.size());
  const auto [lowest, highest] = std::minmax_element(newest.begin(), newest.end());
  if (*lowest == none && *highest == none) return std::nullopt;
  fail(
      "{}: no checkpoint is available on all ranks: rank {} has {}, and rank {} has {}. If the hosts have "
      "separate disks, start each rank on its original host. Otherwise copy the checkpoint's "
      "model.safetensors to all hosts and start a new run with --init",
      path.string(), highest - newest.begin(), describe_newest(*highest), lowest - newest.begin(),
      describe_newest(*lowest));
}

std::optional<Checkpoint> checkpoint_to_resume(Backend& backend, const fs::path& resume,
                                               const fs::path& directory) {
  if (resume.empty()) return std::nullopt;
  if (resume == "auto") return common_checkpoint(backend, directory);
  const auto common = common_checkpoint(backend, resume);
  return common ? common : find_checkpoint(resume);  // throws a descriptive error
}

fs::path create_numbered_directory(const fs::path& parent, const std::string& name) {
  for (int number = 1;; ++number) {
    fs::path path = parent / fmt::format("{}-{}", name, number);
    if (ensure_directory(path)) return path;
  }
}

fs::path prepare_output_directory(const fs::path& path, ExistingRun existing) {
  ensure_directory(path);
  if (existing == ExistingRun::resume) {
    remove_temporary_files(path);
    return path;
  }
  if (existing == ExistingRun::overwrite) {
    const fs::path parent = path / "checkpoints";
    if (newest_checkpoint(path)) remove_quietly(parent / "latest");
    remove_checkpoints_if(parent, [](long) { return true; });
    if (!fs::is_symlink(parent) && fs::is_directory(parent)) remove_quietly(parent);  // if it is empty
    return path;
  }
  const bool resumable = newest_checkpoint(path).has_value();
  for (const char* finished : {"run.jsonl", "summary.json", "model.safetensors"}) {
    if (!fs::exists(path / finished)) continue;
    fail(
        "{} already contains a finished run ({}); choose another directory with --out, or pass --force to "
        "overwrite it{}",
        path.string(), finished, resumable ? ", or --resume auto to continue it" : "");
  }
  if (resumable) {
    fail(
        "{} contains checkpoints of an unfinished run; pass --resume auto to continue it or --force to start "
        "over",
        path.string());
  }
  return path;
}

}  // namespace tacit
